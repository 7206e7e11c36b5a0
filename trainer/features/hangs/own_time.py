"""Measures the speed of this rank's GPU, for straggler detection in `health.stragglers`.

Timing a whole forward pass would not work. Its collectives wait for other GPUs, so a slow GPU would
make its neighbors look equally slow. Instead, CUDA events time a few calls without collectives
(`probes.attention`), spread over the step. A background thread reads the events.

A GPU that has caught up with its host waits for each launch, and its time would measure Python. So
a call counts only if the host has launched all of it before the GPU begins. Where the host is the
slower one, a short sleep on the GPU, which would be idle anyway, gives it that head start.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import torch

from everstep.trainer.base.cuda_calls import seconds_between
from everstep.trainer.base.host_copies import current_stream, marker

SAMPLES: Final = 4
MAX_LEAD_SECONDS: Final = 0.01
"""The longest head start. A host that needs more for one call is compiling, or has lost its CPU."""
CYCLES_PER_SECOND: Final = 2e9
"""About the highest clock rate of a GPU. A slower one sleeps longer, which does no harm."""

_Sample = tuple[torch.cuda.Event, torch.cuda.Event, int]


class OwnTime:
    """Times a few collective-free calls in each step, to measure the speed of this GPU alone."""

    def __init__(self) -> None:
        self._samples: list[_Sample] | None = None
        self._calls = 0
        self._stride = 1
        self._lead_seconds = 0.0

    def step_begins(self) -> None:
        """Start timing a sample of the attention calls in a new step.

        The number of calls in the previous step determines how far apart the timed calls are.
        """
        self._samples = []
        self._stride = max(1, self._calls // SAMPLES)
        self._calls = 0

    def timed(self, work: Callable[[], Any], amount: int, *, is_slowed: bool = False) -> Any:
        """Run `work`, and time it per unit of `amount` if it is among this step's chosen calls.

        Work that `is_slowed` by an injected fault waits for the GPU, and counts all the same.
        """
        if (samples := self._samples) is None:
            return work()
        self._calls += 1
        is_turn = self._calls % self._stride == 0 and self._calls <= SAMPLES * self._stride
        if not is_turn or torch.cuda.is_current_stream_capturing():
            return work()
        if self._lead_seconds and not samples:
            torch.cuda._sleep(int(self._lead_seconds * CYCLES_PER_SECOND))
        launched_at = time.perf_counter()
        began = marker(stream := current_stream(), is_timed=True)
        result = work()
        ended = marker(stream, is_timed=True)
        if has_begun(began) and not is_slowed:
            self._lead_seconds = min(MAX_LEAD_SECONDS, 2 * (time.perf_counter() - launched_at))
        else:
            self._lead_seconds = 0.0
            samples.append((began, ended, amount))
        return result

    def step_ends(self) -> Callable[[], float]:
        """Stop timing the step, and return a function that reads the measured GPU time.

        Call that function in a background thread. It returns the fewest seconds that a unit of
        work took, or 0 if no call was timed.
        """
        samples = self._samples or []
        self._samples = None
        return partial(_shortest, samples)


def has_begun(began: torch.cuda.Event) -> bool:
    """Return whether the GPU has reached a call. Emulated GPUs have no host to wait for."""
    return bool(began.query())


def _shortest(samples: list[_Sample]) -> float:
    return min((seconds_between(*events) / amount for *events, amount in samples), default=0.0)

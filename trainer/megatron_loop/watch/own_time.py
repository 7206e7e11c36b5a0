"""Measures the speed of this rank's GPU, for straggler detection in `health.stragglers`.

Timing a whole forward pass would not work. Its collectives wait for other GPUs, so a slow GPU would
make its neighbors look equally slow. Instead, CUDA events time a few calls without collectives
(`adapter.steps.attention`), spread over the step. The shortest time counts, because a GPU that has
caught up with the host also spends time waiting for its next kernel. A background thread reads the
events.

Pipeline stages without attention are not timed. With context parallelism, packed sequences or
padding masks, the timing needs Transformer Engine's layers and no --tp-comm-overlap.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import torch

from everstep.trainer.megatron_loop.base.host_copies import current_stream, wait_for

SAMPLES: Final = 4

_Sample = tuple[torch.cuda.Event, torch.cuda.Event, int]


class OwnTime:
    """Times a few collective-free calls in each step, to measure the speed of this GPU alone."""

    def __init__(self) -> None:
        self._samples: list[_Sample] | None = None
        self._calls = 0
        self._stride = 1

    def step_begins(self) -> None:
        """Start timing a sample of the attention calls in a new step.

        The number of calls in the previous step determines how far apart the timed calls are.
        """
        self._samples = []
        self._stride = max(1, self._calls // SAMPLES)
        self._calls = 0

    def timed(self, work: Callable[[], Any], amount: int) -> Any:
        """Run `work`, and time it per unit of `amount` if it is among this step's chosen calls."""
        if (samples := self._samples) is None:
            return work()
        self._calls += 1
        is_turn = self._calls % self._stride == 0 and len(samples) < SAMPLES
        if not is_turn or torch.cuda.is_current_stream_capturing():
            return work()
        began = torch.cuda.Event(enable_timing=True)
        ended = torch.cuda.Event(enable_timing=True)
        began.record(stream := current_stream())
        result = work()
        ended.record(stream)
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


def _shortest(samples: list[_Sample]) -> float:
    for _, ended, _ in samples:
        wait_for(ended)
    milliseconds = (began.elapsed_time(ended) / amount for began, ended, amount in samples)
    return float(min(milliseconds, default=0.0)) / 1000

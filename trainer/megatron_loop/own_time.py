"""Measures how fast this rank's GPU is, for `health.stragglers`.

A whole forward pass would not do: it waits for other GPUs in its collectives, so a slow GPU makes
its neighbours look just as slow. So CUDA events are put around a few calls that have no collective
(`adapter.attention`), spread over the step. The shortest counts, since a GPU that has caught up
with the host also waits for its next kernel. The events are read by a background thread.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import torch

from everstep.trainer.megatron_loop.host_copies import current_stream, wait_for

SAMPLES: Final = 4

_Sample = tuple[torch.cuda.Event, torch.cuda.Event]


class OwnTime:
    """The timed calls of the step under way."""

    def __init__(self) -> None:
        self._samples: list[_Sample] | None = None
        self._calls, self._stride = 0, 1

    def step_begins(self) -> None:
        """The step is expected to make as many calls as the one before."""
        self._samples, self._stride, self._calls = [], max(1, self._calls // SAMPLES), 0

    def timed(self, work: Callable[[], Any]) -> Any:
        """Do `work`, and time it if it is its turn."""
        if (samples := self._samples) is None:
            return work()
        self._calls += 1
        is_turn = self._calls % self._stride == 0 and len(samples) < SAMPLES
        if not is_turn or torch.cuda.is_current_stream_capturing():
            return work()
        began, ended = torch.cuda.Event(enable_timing=True), torch.cuda.Event(enable_timing=True)
        began.record(stream := current_stream())
        result = work()
        ended.record(stream)
        samples.append((began, ended))
        return result

    def step_ends(self) -> Callable[[], float]:
        """A function for another thread, which returns the seconds of a call; 0 without any."""
        samples, self._samples = self._samples or [], None
        return partial(_shortest, samples)


def _shortest(samples: list[_Sample]) -> float:
    for _, ended in samples:
        wait_for(ended)
    return float(min((began.elapsed_time(ended) for began, ended in samples), default=0.0)) / 1000

"""Tells a rank's worker when the peak of GPU memory is known, and when it no longer is.

Only in between may the worker's standby hold a CUDA context. torch's allocator cannot be made to
wait for memory once it has run short, so the rank waits before any work that it has not measured.
"""

from __future__ import annotations

from typing import Final

import torch

from everstep.elastic.protocol.messages import PeakSettled
from everstep.elastic.worker.link import AgentLink
from everstep.trainer.hooks import cuda_variables

SETTLED_GROWTH: Final = 1.01


class Peaks:
    """Follows one plan's peaks. The worker itself judges what the plan's first step may need."""

    def __init__(self, link: AgentLink, *, may_stay: bool) -> None:
        self._link = link
        self._may_stay = may_stay
        self._known: set[str] = set()
        self._largest: tuple[int, ...] = ()
        self._peak = self._calm_steps = 0
        self._steps_to_settle = 1

    def before(self, work: str) -> None:
        """Get all of the GPU's memory, if this kind of work comes for the first time."""
        if work not in self._known:
            self._known.add(work)
            self._unsettle()

    def before_step(self, size: tuple[int, ...]) -> None:
        """Get all of the GPU's memory, if the step is the largest yet in some dimension."""
        before = self._largest or size
        self._largest = tuple(map(max, before, size))
        if self._largest != before:
            self._unsettle()

    def _unsettle(self) -> None:
        if self._calm_steps >= self._steps_to_settle:
            # Each context costs a standby its imports, which a long ramp must not keep repeating.
            self._steps_to_settle *= 2
        self._peak = self._calm_steps = 0
        if self._may_stay:
            self._link.announce_peak()

    def after_update(self, peak: int) -> None:
        """Report a `peak` that has stopped growing. It is 0 if the allocator keeps none."""
        if not peak or peak > SETTLED_GROWTH * self._peak:
            self._peak = peak
            self._calm_steps = 0
            return
        self._calm_steps += 1
        # Like a rank that stays, the standby keeps its context whichever rank it becomes.
        is_due = self._may_stay and self._calm_steps == self._steps_to_settle
        if is_due and cuda_variables.are_unchanged():
            free, total = torch.cuda.mem_get_info()
            uncached = max(0, peak - torch.cuda.memory_reserved())
            self._link.send(PeakSettled(total, peak, free - uncached))

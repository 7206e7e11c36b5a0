"""Tracks the delays that profiling causes, so that they are not mistaken for faults.

This module is pure.
"""

from __future__ import annotations

from collections.abc import Collection

from everstep.elastic.protocol.messages import StepDone
from everstep.elastic.protocol.profiles import ProfileProgress
from everstep.elastic.protocol.topology import Member


class Profiles:
    """A record of which ranks and steps are slowed down by profiling.

    A rank reports how long the profiler may block it (`ProfileProgress.pause`). That number is
    multiplied by `seconds` to get a duration.
    """

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._blocked_until: dict[Member, float] = {}
        self._generation = self._last_step = 0

    def record(self, note: ProfileProgress, now: float) -> None:
        """Record a rank's progress in taking a profiler trace."""
        self._blocked_until.pop(note.member, None)
        if note.pause:
            self._blocked_until[note.member] = now + note.pause * self._seconds
            # In the step after the trace, the other ranks wait for its export.
            last = note.generation, note.first_step + note.steps
            self._generation, self._last_step = max(last, (self._generation, self._last_step))

    def distorts(self, report: StepDone) -> bool:
        """Return whether the profiler may have distorted the times of this step."""
        return report.generation == self._generation and report.step <= self._last_step

    def blocks_any(self, members: Collection[Member], now: float) -> bool:
        """Return whether the profiler is currently blocking any of the workers in `members`."""
        return any(now < at and member in members for member, at in self._blocked_until.items())

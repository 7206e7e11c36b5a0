"""When a run made no progress, or less than it could have. The module does no I/O.

The time breakdown has the totals, and notes here when their seconds were spent. A timeline grows
with a run's interruptions and not with its steps, so any window is answered without steps.jsonl.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from operator import sub
from typing import Final, NamedTuple

from everstep.elastic.run_files.step_seconds import StepSeconds

_ROUNDING_SECONDS: Final = 1e-3


class Period(NamedTuple):
    """The time between two Unix times, of which the fraction `share` was lost."""

    start: float
    end: float
    share: float = 1.0


@dataclass(slots=True)
class Timeline:
    """The periods in which a run has lost time, oldest first. Those of two lists may overlap."""

    pauses: list[Period] = field(default_factory=list)
    """Starts, recoveries and the time between launches."""
    interrupted: list[Period] = field(default_factory=list)
    """Work that was dropped before it was committed."""
    discarded: list[Period] = field(default_factory=list)
    """Committed steps that were taken back. Each period ends when that was decided."""
    reduced: list[Period] = field(default_factory=list)
    """Steps with GPUs missing."""
    committed_at: float = 0.0
    """The time of the newest step that still counts, or else of the first plan."""
    resumed: tuple[int, float] | None = None
    """The first step of the latest plan that has committed one, and its time."""
    _between_commits: StepSeconds = field(default_factory=StepSeconds)

    def commit(self, first: int, times: Sequence[float]) -> None:
        """Note when the steps from `first` on were committed."""
        self._between_commits.extend(first, list(map(sub, times, [self.committed_at, *times])))
        self.committed_at = times[-1]

    def discard(self, step: int, at: float, step_seconds: float) -> None:
        """Note that `step` and all later ones were taken back at the time `at`."""
        self.committed_at -= self._between_commits.cut(step)
        # A later rollback may have removed the lines of the steps before it from steps.jsonl.
        known_step, known_at = self._between_commits.stop - 1, self.committed_at
        if self.resumed and known_step < self.resumed[0] < step:
            known_step, known_at = self.resumed
        start = known_at + (step - 1 - known_step) * step_seconds
        self.discarded.append(Period(min(start, at), at))


def extend(periods: list[Period], new: Period) -> None:
    """Append a period, or join it with the last one if it begins where that ends."""
    if new.end <= new.start:
        return
    if not periods or abs(periods[-1].end - new.start) > _ROUNDING_SECONDS:
        periods.append(new)
        return
    last = periods[-1]
    before, after = last.end - last.start, new.end - new.start
    share = (last.share * before + new.share * after) / (before + after)
    periods[-1] = Period(last.start, new.end, share)

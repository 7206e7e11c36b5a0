"""The time breakdown of a run's last hour. The module does no I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from everstep.elastic.run_files.time_breakdown import State, StepLine, TimeBreakdown

MINUTE = 60.0
HOUR = 3600.0


@dataclass(slots=True)
class LastHour:
    """How the job had spent its time so far, noted once a minute for an hour."""

    _totals: deque[tuple[float, dict[State, float]]] = field(default_factory=deque)

    def parts(self, lines: Sequence[StepLine], now: float) -> Iterator[Sequence[StepLine]]:
        """Split step lines wherever totals are due. The caller must `note` each part in turn."""
        if lines[-1]["at"] < now - HOUR:
            yield lines
            return
        first = 0
        for stop, line in enumerate(lines, start=1):
            if stop == len(lines) or self._is_new_minute(line["at"]):
                yield lines[first:stop]
                first = stop

    def note(self, breakdown: TimeBreakdown, at: float) -> None:
        """Remember the totals at the time of a step, if they are due."""
        if not self._is_new_minute(at):
            return
        self._totals.append((at, breakdown.seconds(at)))
        while len(self._totals) > 1 and self._totals[1][0] <= at - HOUR:
            self._totals.popleft()

    def seconds(self, breakdown: TimeBreakdown, now: float) -> dict[State, float]:
        """Return the time breakdown of the hour before `now`, or since the launch if shorter."""
        before = dict.fromkeys(State, 0.0)
        begun = now - HOUR
        if self._totals and self._totals[0][0] <= begun + MINUTE:
            _, before = min(self._totals, key=lambda minute: abs(minute[0] - begun))
        return {state: total - before[state] for state, total in breakdown.seconds(now).items()}

    def _is_new_minute(self, at: float) -> bool:
        return not self._totals or at - self._totals[-1][0] >= MINUTE

"""How often to save: what loses least time, as far as it is measured.

Pure. A save costs time, and a failure that memory does not survive costs the time since the last
one. The sum is smallest at an interval of sqrt(2 * cost * time between failures) (J. W. Young, "A
first order approximation to the optimum checkpoint interval", 1974; J. T. Daly refined it in 2006).

The cost is the time for which a save stops training, and that by which the steps beside its writing
take longer than others. The rate of failures is that of this job, to which `DEVICE_SECONDS` without
one are added: so there is an estimate before the first failure, and one failure early in the run
does not outweigh all that is known of such machines.

All failures count, though memory survives most: that errs towards saving too often, at a cost that
is measured.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection
from statistics import mean, median

from everstep.elastic.protocol.messages import StepDone
from everstep.health.formatting import duration

FIRST_SECONDS = 60.0
"""Until the first save: it measures the cost, and shows early whether the location works."""
SHORTEST_SECONDS, LONGEST_SECONDS = 10.0, 1800.0
"""Bounds of the interval: what is measured may be wrong, and half an hour is much to lose."""
DEVICE_SECONDS = 50_000 * 3600.0
"""Time between two failures of a device: 419 unexpected interruptions in 54 days on 16,384 GPUs
("The Llama 3 Herd of Models", 2024, table 5)."""
RECENT_STEPS = 64
"""Steps whose times are kept, to compare those beside a save with the others."""
MATERIAL = 1.25
"""An interval that differs by this factor from the one that was said last is said again."""


class SaveInterval:
    """The interval of a job with so many `workers`, which is observed from `now` on."""

    def __init__(self, workers: int, now: float) -> None:
        self._prior = DEVICE_SECONDS / max(1, workers)
        self._since = now
        self._failures = 0
        self._steps: deque[tuple[int, float]] = deque(maxlen=RECENT_STEPS)
        self._undisturbed_after = -1
        self._stall: float | None = None
        self._slowdown = 0.0
        self._explained = 0.0

    @property
    def step_seconds(self) -> float:
        """The median of the newest steps; 0 before the first."""
        return median(seconds for _, seconds in self._steps) if self._steps else 0.0

    def take_over(self, failed_at: Collection[float]) -> None:
        """Failures were reported at these times, before another controller began to lead."""
        self._failures = len(failed_at)
        self._since = min((self._since, *failed_at))

    def record_failure(self) -> None:
        """A failure interrupted the job."""
        self._failures += 1

    def record_step(self, report: StepDone) -> None:
        """A step is committed. Its first report stands for all."""
        if not self._steps or report.step > self._steps[-1][0]:
            self._steps.append((report.step, report.at - report.started_at))

    def record_save(self, step: int, stall_seconds: float) -> None:
        """The save of `step` is over now: it stopped training for `stall_seconds`, and all steps
        since then ran beside it."""
        usual = [seconds for at, seconds in self._steps if self._undisturbed_after < at <= step]
        beside = [seconds for at, seconds in self._steps if at > step]
        self._stall, self._slowdown = stall_seconds, 0.0
        if usual and beside:
            newest = self._steps[-1][0]
            self._slowdown = max(0.0, (mean(beside) - median(usual)) * (newest - step))
            self._undisturbed_after = newest

    def seconds(self, now: float) -> float:
        """Seconds from one save to the next."""
        if self._stall is None:
            return FIRST_SECONDS
        best = math.sqrt(2.0 * (self._stall + self._slowdown) * self.between_failures(now))
        return min(max(best, SHORTEST_SECONDS), LONGEST_SECONDS)

    def explain(self, now: float) -> tuple[float, str] | None:
        """The interval and its reason; None: it is about the one that was explained last."""
        seconds = self.seconds(now)
        if self._explained and 1 / MATERIAL < seconds / self._explained < MATERIAL:
            return None
        self._explained = seconds
        if self._stall is None:
            return seconds, "nothing is measured before the first save"
        return seconds, (
            f"a save stops training for {duration(self._stall)} and slows it by "
            f"{duration(self._slowdown)}, and a failure is expected every "
            f"{duration(self.between_failures(now))}, after {self._failures} in this run"
        )

    def between_failures(self, now: float) -> float:
        """The seconds that are expected from one failure to the next."""
        return (now - self._since + self._prior) / (self._failures + 1)

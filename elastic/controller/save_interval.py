"""The checkpoint interval that loses the least time, based on measurements. This module is pure.

A save costs time, and a failure that destroys the state in memory costs the time since the last
save. The sum is smallest at an interval of sqrt(2 * cost * time between failures) (J. W. Young, "A
first order approximation to the optimum checkpoint interval", 1974; J. T. Daly refined it in 2006).

The cost is the time for which a save blocks training, plus the slowdown of the steps that overlap
with its writing. The failure rate is the job's own, combined with a prior of one failure in
`DEVICE_SECONDS` for each GPU. So there is an estimate before the first failure, and one early
failure does not outweigh what is known about such hardware.

All failures count, although the state in memory survives most. This errs toward saving too often,
at a measured cost.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection
from statistics import mean, median

from everstep.elastic.protocol.messages import StepDone
from everstep.health.formatting import duration

FIRST_SECONDS = 60.0
"""The time until the first checkpoint, which measures the cost of a save and tests the checkpoint
location early."""

# The checkpoint interval's bounds. Measurements may be wrong, and half an hour is a large loss.
SHORTEST_SECONDS = 10.0
LONGEST_SECONDS = 1800.0

DEVICE_SECONDS = 50_000 * 3600.0
"""Time between two failures of a device: 419 unexpected interruptions in 54 days on 16,384 GPUs
("The Llama 3 Herd of Models", 2024, table 5)."""
RECENT_STEPS = 64
"""The number of step times that are kept to compare steps during a save with the others."""
REPORTED_CHANGE = 1.25
"""The factor by which the checkpoint interval must change before the journal reports it again."""


class SaveInterval:
    """An estimator of the best checkpoint interval, from a job's save costs and failure rate.

    `workers` is the number of GPUs in the job. Failures are counted from the time `now` on.
    """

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
        """The median time of the recent steps, or 0 before the first step."""
        return median(seconds for _, seconds in self._steps) if self._steps else 0.0

    def take_over(self, failed_at: Collection[float]) -> None:
        """Restore the job's failure count after a change of leader, from the failures' times."""
        self._failures = len(failed_at)
        self._since = min((self._since, *failed_at))

    def record_failure(self) -> None:
        """Count a failure that interrupted the job."""
        self._failures += 1

    def record_step(self, report: StepDone) -> None:
        """Record the time of a committed step, from the first rank that reports it."""
        if not self._steps or report.step > self._steps[-1][0]:
            self._steps.append((report.step, report.at - report.started_at))

    def record_save(self, step: int, stall_seconds: float) -> None:
        """Record how much training time the just-finished checkpoint save of `step` has cost.

        The save blocked training for `stall_seconds`. Its background write may also have slowed
        every step since `step`.
        """
        usual = [seconds for at, seconds in self._steps if self._undisturbed_after < at <= step]
        overlapped = [seconds for at, seconds in self._steps if at > step]
        self._stall = stall_seconds
        self._slowdown = 0.0
        if usual and overlapped:
            newest = self._steps[-1][0]
            self._slowdown = max(0.0, (mean(overlapped) - median(usual)) * (newest - step))
            self._undisturbed_after = newest

    def seconds(self, now: float) -> float:
        """Return the seconds from one save to the next."""
        if self._stall is None:
            return FIRST_SECONDS
        best = math.sqrt(2.0 * (self._stall + self._slowdown) * self.between_failures(now))
        return min(max(best, SHORTEST_SECONDS), LONGEST_SECONDS)

    def explain(self, now: float) -> tuple[float, str] | None:
        """Return the checkpoint interval in seconds, and an explanation of it for the log.

        Returns None if the interval has hardly changed since it was last returned.
        """
        seconds = self.seconds(now)
        if self._explained and 1 / REPORTED_CHANGE < seconds / self._explained < REPORTED_CHANGE:
            return None
        self._explained = seconds
        if self._stall is None:
            return seconds, "the cost of a save is unknown until the first save"
        return seconds, (
            f"a save stops training for {duration(self._stall)} and slows it by "
            f"{duration(self._slowdown)}, and a failure is expected every "
            f"{duration(self.between_failures(now))}, given {self._failures} so far in this run"
        )

    def between_failures(self, now: float) -> float:
        """Return the expected seconds between two failures."""
        return (now - self._since + self._prior) / (self._failures + 1)

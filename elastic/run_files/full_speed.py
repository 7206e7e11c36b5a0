"""The step time at the job's full speed, which determines the productive part of a slower step.

Full speed is the best that the job has sustained with all GPUs for a window of steps, so no
slowdown becomes the normal speed. But healthy runs wander by several percent. The median of all
such steps therefore stands in for the record while both it and the latest window are close to it.

A job may never have had all of its GPUs. Until two such steps are measured, the planner's estimate
is used: a step that took 10 s under a plan with a throughput of 0.6 would have taken 6 s. The
module does no I/O.
"""

import math
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import NamedTuple

import msgspec

from everstep.elastic.run_files.running_median import RunningMedian

ENOUGH = 2
"""The number of steps with all GPUs after which measurements replace the planner's estimate of the
step time."""
WINDOW_STEPS = 50
WINDOW_SECONDS = 300.0
"""A window of steps ends once it has both this many steps and this many seconds."""
SLOW = 0.9
SLOW_SECONDS = 3600.0
"""It is a slowdown if the job stays below this fraction of its record for this long."""
VERY_SLOW = 0.75
"""The fraction of the record below which a single window is a slowdown."""


class Strength(NamedTuple):
    """A plan's speed and batch size, as fractions of those of the job with all its GPUs.

    `throughput` is the fraction of the full speed. `share` is the fraction of the global batch that
    a step processes, which differs from 1 only with `train.batch_tolerance`.
    """

    throughput: float = 1.0
    share: float = 1.0

    @property
    def has_all(self) -> bool:
        """Whether the plan has the same throughput as the job with all its GPUs."""
        return self.throughput == 1.0


class Slowdown(msgspec.Struct, frozen=True):
    """The step times of a job that has all its GPUs, but is well below its full speed."""

    step_seconds: float
    full_speed_seconds: float

    def __str__(self) -> str:
        return f"{self.step_seconds:.3g} s per iteration instead of {self.full_speed_seconds:.3g} s"


@dataclass(slots=True)
class FullSpeed:
    """An estimate of the step time with no GPU lost, for one workload and one job size."""

    measured: RunningMedian = field(default_factory=RunningMedian)
    slowdown: Slowdown | None = None
    """The slowdown as of the latest complete window, if there is one."""
    _estimated: RunningMedian = field(default_factory=RunningMedian)
    _record: float = math.inf
    _slow_for: float = 0.0
    _window: list[float] = field(default_factory=list)
    _window_seconds: float = 0.0

    @property
    def steps(self) -> int:
        """The number of measured steps behind the estimate of the step time at full speed."""
        return max(self.measured.number, self._estimated.number)

    @property
    def seconds(self) -> float:
        """The step time with the full batch and all GPUs, or infinity before the first step."""
        median = self.measured if self.measured.number >= ENOUGH else self._estimated
        return self._held_to_record(median.value or math.inf)

    def productive(self, work: float, strength: Strength) -> float:
        """Return how long a step that took `work` seconds would have taken at full speed.

        The result is never more than `work`.
        """
        if self.measured.number < ENOUGH:
            work *= strength.throughput
        return min(work, self.seconds * strength.share)

    def add(self, work: Sequence[float], strength: Strength) -> list[float]:
        """Record the durations of uninterrupted steps, and return their times at full speed."""
        found: list[float] = []
        while len(found) < len(work) and self.measured.number < ENOUGH:
            seconds = work[len(found)]
            self._estimated.add(seconds * strength.throughput / strength.share)
            if strength.has_all:
                self.measured.add(seconds / strength.share)
            found.append(self.productive(seconds, strength))
        # A run may have millions of steps, so the common case makes as few calls as possible.
        share, add, rest = strength.share, self._measure, work[len(found) :]
        if strength.has_all:
            limits = [add(took / share) * share for took in rest]
        else:
            limits = [self.seconds * share] * len(rest)
        return found + [
            took if took < most else most for took, most in zip(rest, limits, strict=True)
        ]

    def _measure(self, seconds: float) -> float:
        """Record a step with the full batch and all GPUs, and return the time at full speed."""
        median = self.measured.add(seconds)
        self._window.append(seconds)
        self._window_seconds += seconds
        if self._window_seconds >= WINDOW_SECONDS and len(self._window) >= WINDOW_STEPS:
            self._end_window()
        return self._held_to_record(median)

    def _held_to_record(self, median: float) -> float:
        return self._record if self._slow_for or median * SLOW > self._record else median

    def _end_window(self) -> None:
        times = sorted(self._window)
        median = times[len(times) // 2]
        self._record = min(self._record, _sustained(times))
        is_slow = median * SLOW > self._record
        self._slow_for = self._slow_for + self._window_seconds if is_slow else 0.0
        if not is_slow:
            self.slowdown = None
        elif self.slowdown or self._slow_for >= SLOW_SECONDS or median * VERY_SLOW > self._record:
            self.slowdown = Slowdown(median, self._record)
        self._window.clear()
        self._window_seconds = 0.0


def _sustained(times: Sequence[float]) -> float:
    """Return the time within which three quarters of a window's steps ended. `times` is sorted.

    With the median instead, the luckiest of a run's 10,000 windows would make jitter look slow.
    """
    # Many steps that take almost no time, as when a script skips batches, must set no record.
    half_of_time = bisect_left(list(accumulate(times)), sum(times) / 2)
    return times[max(len(times) * 3 // 4, half_of_time)]

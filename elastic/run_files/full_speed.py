"""The step time at the job's full speed, which determines the productive part of a slower step.

The full-speed time is the median of the steps that ran with all GPUs. A job may never have had all
of them. Until two such steps are measured, the planner's estimate is used: a step that took 10 s
under a plan with a throughput of 0.6 would have taken 6 s. The module does no I/O.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from everstep.elastic.run_files.running_median import RunningMedian

ENOUGH = 2
"""The number of steps with all GPUs after which measurements replace the planner's estimate of the
step time."""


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


@dataclass(slots=True)
class FullSpeed:
    """An estimate of the step time with no GPU lost, for one workload and one job size."""

    measured: RunningMedian = field(default_factory=RunningMedian)
    _estimated: RunningMedian = field(default_factory=RunningMedian)

    @property
    def steps(self) -> int:
        """The number of measured steps behind the estimate of the step time at full speed."""
        return max(self.measured.number, self._estimated.number)

    @property
    def seconds(self) -> float:
        """The step time with the full batch and all GPUs, or infinity before the first step."""
        median = self.measured if self.measured.number >= ENOUGH else self._estimated
        return median.value or math.inf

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
        share, add, rest = strength.share, self.measured.add, work[len(found) :]
        if strength.has_all:
            limits = [add(took / share) * share for took in rest]
        else:
            limits = [self.seconds * share] * len(rest)
        return found + [
            took if took < most else most for took, most in zip(rest, limits, strict=True)
        ]

"""The step time at the job's full speed, which determines the productive part of a slower step.

Full speed is the best that the job has sustained with all GPUs (`elastic.run_files.speed_record`).
A job may never have had all of its GPUs. Until two such steps are measured, the planner's estimate
is used: a step that took 10 s under a plan with a throughput of 0.6 would have taken 6 s. The
module does no I/O.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from everstep.elastic.run_files.running_median import RunningMedian
from everstep.elastic.run_files.speed_record import Slowdown, SpeedRecord

FULL = 0.9999
"""The relative throughput of a plan in which no GPU is missing. The journal rounds it to four
digits."""
ENOUGH = 2
"""The number of steps with all GPUs after which measurements replace the planner's estimate of the
step time."""


class Strength(NamedTuple):
    """A plan's speed and batch size, as fractions of those of the job with all its GPUs.

    `throughput` is the fraction of the full speed. `share` is the fraction of the global batch that
    a step processes, which differs from 1 only with `train.batch_tolerance`. `is_warm_up` says that
    the step's work may still change.
    """

    throughput: float = 1.0
    share: float = 1.0
    is_warm_up: bool = False

    @property
    def has_all(self) -> bool:
        """Whether the plan has the same throughput as the job with all its GPUs."""
        return self.throughput == 1.0


@dataclass(slots=True)
class FullSpeed:
    """An estimate of the step time with no GPU lost, for one workload and one job size."""

    _whole: SpeedRecord = field(default_factory=SpeedRecord)
    _estimated: RunningMedian = field(default_factory=RunningMedian)
    # A layout that lacks GPUs is compared only with itself, because the planner may be wrong.
    _reduced: SpeedRecord | None = None
    _throughput: float = 1.0

    @property
    def measured(self) -> RunningMedian:
        """The median time of the steps with all GPUs."""
        return self._whole.median

    @property
    def slowdown(self) -> Slowdown | None:
        """The slowdown of the latest step's layout, if it has one."""
        return (self._reduced or self._whole).slowdown

    @property
    def steps(self) -> int:
        """The number of measured steps behind the estimate of the step time at full speed."""
        return max(self.measured.number, self._estimated.number)

    @property
    def seconds(self) -> float:
        """The step time with the full batch and all GPUs, or infinity before the first step."""
        if self.measured.number >= ENOUGH:
            return self._whole.seconds
        if self._reduced and self._reduced.slow_for:
            return self._reduced.seconds * self._throughput
        return self._estimated.value or math.inf

    def productive(self, work: float, strength: Strength) -> float:
        """Return how long a step that took `work` seconds would have taken at full speed.

        The result is never more than `work`.
        """
        if self.measured.number < ENOUGH:
            work *= strength.throughput
        return min(work, self.seconds * strength.share)

    def add(self, work: Sequence[float], strength: Strength) -> list[float]:
        """Record the durations of uninterrupted steps, and return their times at full speed."""
        throughput, share, is_warm_up = strength
        if throughput != self._throughput:
            self._throughput = throughput
            self._reduced = None if strength.has_all else SpeedRecord()
        add = (self._reduced or self._whole).add
        found: list[float] = []
        while len(found) < len(work) and self.measured.number < ENOUGH:
            seconds = work[len(found)]
            self._estimated.add(seconds * throughput / share)
            add(seconds / share, is_warm_up)
            found.append(self.productive(seconds, strength))
        # A run may have millions of steps, so the common case makes as few calls as possible.
        rest = work[len(found) :]
        limits = [add(took / share, is_warm_up) * share for took in rest]
        if not strength.has_all:
            limits = [self.seconds * share] * len(rest)
        return found + [
            took if took < most else most for took, most in zip(rest, limits, strict=True)
        ]

    def start_again(self) -> None:
        """Judge the steps of a new launch without the last ones of the previous launch."""
        (self._reduced or self._whole).begin_window()

"""What the training script has noted about a run, and the progress that follows from it. Pure."""

from __future__ import annotations

from itertools import groupby, pairwise
from statistics import median
from typing import NamedTuple

import msgspec

from benchmarks.measured_goodput.schedules import Schedule


class Pass(msgspec.Struct, frozen=True):
    """The start of a microbatch."""

    at: float
    iteration: int
    rank: int
    ranks: int
    pid: int


class Losses(NamedTuple):
    """The seconds that each event of a schedule has cost."""

    first_start: float
    time_limit: float
    killed_rank: float
    lost_node: float


class Record(msgspec.Struct, frozen=True):
    """A finished run, on its schedule's clock."""

    schedule: Schedule
    passes: list[Pass]
    allocated_at: dict[str, float]
    """When Slurm last handed out each node."""

    def iterations(self) -> list[Pass]:
        """Return rank 0's first microbatch in each attempt at an iteration."""
        passes = (each for each in self.passes if each.rank == 0)
        attempts = groupby(passes, lambda each: (each.iteration, each.ranks, each.pid))
        return [next(attempt) for _, attempt in attempts]

    def progress(self, at: float, step_seconds: float) -> float:
        """Return the iteration that the job is in at this time, with the fraction that is done."""
        begun = [each for each in self.iterations() if each.at <= at]
        if not begun:
            return self.passes[0].iteration
        return begun[-1].iteration + min(1.0, (at - begun[-1].at) / step_seconds)

    def lost_seconds(self, start: float, end: float, step_seconds: float) -> float:
        """Return how much less time an undisturbed job needs for the progress of this period."""
        iterations = self.progress(end, step_seconds) - self.progress(start, step_seconds)
        return end - start - iterations * step_seconds

    def losses(self, step_seconds: float) -> Losses:
        """Divide the lost time among the events. Each also gets the saves until the next one."""
        schedule = self.schedule
        started_at = self.iterations()[1].at
        times = (0, started_at, schedule.kill_at, schedule.lose_at, schedule.seconds)
        return Losses(*(self.lost_seconds(*period, step_seconds) for period in pairwise(times)))

    def step_and_save(self, save_interval: int) -> tuple[float, float]:
        """Return the median seconds of an iteration at full size, and what a save adds to them."""
        plain: list[float] = []
        saving: list[float] = []
        for this, following in pairwise(self.iterations()):
            if this.pid == following.pid and this.ranks == following.ranks == self.passes[0].ranks:
                kind = plain if this.iteration % save_interval else saving
                kind.append(following.at - this.at)
        return median(plain), max(0.0, median(saving or plain) - median(plain))

    def resumes_after(self, at: float) -> float:
        """Return when the job first trains on other processes than before this time."""
        before = [each for each in self.passes if each.at <= at]
        pids = {each.pid for each in before}
        later = (each for each in self.passes if each.at > at)
        return min(it.at for it in later if it.pid not in pids or it.ranks != before[-1].ranks)

"""What the training script has noted about a run, and the progress that follows from it. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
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


def attempts(passes: Iterable[Pass]) -> list[Pass]:
    """Return rank 0's first microbatch in each attempt at an iteration."""
    of_rank_0 = (each for each in passes if each.rank == 0)
    grouped = groupby(of_rank_0, lambda each: (each.iteration, each.ranks, each.pid))
    return [next(attempt) for _, attempt in grouped]


def has_recovered(passes: Iterable[Pass], since: float, ranks: int) -> bool:
    """Return whether the last finished iteration began after `since`, on this many ranks."""
    match attempts(passes):
        case [*_, this, following]:
            return this.at > since and this.ranks == ranks and _is_finished(this, following)
    return False


def _is_finished(this: Pass, following: Pass) -> bool:
    is_same_job = (this.pid, this.ranks) == (following.pid, following.ranks)
    return is_same_job and following.iteration == this.iteration + 1


class Losses(NamedTuple):
    """The seconds that each event of a schedule has cost."""

    first_start: float
    time_limit: float
    killed_rank: float
    lost_node: float


class Record(msgspec.Struct, frozen=True):
    """A finished run. Times are the seconds since its submission."""

    schedule: Schedule
    passes: list[Pass]
    allocated_at: dict[str, float]
    """When Slurm last handed out each node."""
    killed_at: float | None
    lost_at: float
    ended_at: float
    bytes_read: int = 0
    """What the job has read from the slow storage."""

    def progress(self, at: float, step_seconds: float) -> float:
        """Return the iteration that the job is in at this time, with the fraction that is done."""
        begun = [each for each in attempts(self.passes) if each.at <= at]
        if not begun:
            return self.passes[0].iteration
        return begun[-1].iteration + min(1.0, (at - begun[-1].at) / step_seconds)

    def lost_seconds(self, start: float, end: float, step_seconds: float) -> float:
        """Return how much less time an undisturbed job needs for the progress of this period."""
        iterations = self.progress(end, step_seconds) - self.progress(start, step_seconds)
        return end - start - iterations * step_seconds

    def losses(self, step_seconds: float, until: float | None = None) -> Losses:
        """Divide the lost time among the events. Each also gets the saves until the next one.

        From the run's end `until` a later time, only the nodes that it still lacks cost anything.
        """
        started_at = killed_at = self.lost_at
        if self.killed_at is not None:
            started_at, killed_at = attempts(self.passes)[1].at, self.killed_at
        times = (0, started_at, killed_at, self.lost_at, self.ended_at)
        lost = Losses(*(self.lost_seconds(*period, step_seconds) for period in pairwise(times)))
        lacking = 1 - self.passes[-1].ranks / self.passes[0].ranks
        rest = 0 if until is None else until - self.ended_at
        return lost._replace(lost_node=lost.lost_node + lacking * rest)

    def step_and_save(self, save_interval: int) -> tuple[float, float]:
        """Return the median seconds of an iteration at full size, and what a save adds to them."""
        plain: list[float] = []
        saving: list[float] = []
        for this, following in pairwise(attempts(self.passes)):
            if _is_finished(this, following) and this.ranks == self.passes[0].ranks:
                kind = plain if this.iteration % save_interval else saving
                kind.append(following.at - this.at)
        return median(plain), max(0.0, median(saving or plain) - median(plain))

    def resumes_after(self, at: float, step_seconds: float) -> float:
        """Return when the job first trains on other processes than before this time.

        What makes their first iteration slow counts as a part of the pause.
        """
        before = [each for each in self.passes if each.at <= at]
        pids = {each.pid for each in before}
        later = (each for each in self.passes if each.at > at)
        first = next(it for it in later if it.pid not in pids or it.ranks != before[-1].ranks)
        usual = step_seconds * self.passes[0].ranks / first.ranks
        for this, following in pairwise(attempts(self.passes)):
            if following.at > first.at and this.at > at and this.ranks == first.ranks:
                return following.at - usual if _is_finished(this, following) else first.at
        return first.at


def median_losses(runs: Sequence[Record], step_seconds: float, until: float) -> Losses:
    """Return each event's median cost, among the runs that have met it."""
    costs = zip(*(run.losses(step_seconds, until) for run in runs), strict=True)
    return Losses(*(median([*filter(None, of_event)] or [0]) for of_event in costs))

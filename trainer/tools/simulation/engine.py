"""The event-driven simulation of a job under one recovery policy, with a time breakdown. Pure.

At any time, the job is stalled, waiting for GPUs, or training. Checkpoints are not simulated as
events. Their cost and the redone work are computed at the end, for each stretch between two
rollbacks, so that the best checkpoint interval can follow from the policy's number of rollbacks.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import groupby
from math import inf, sqrt
from operator import attrgetter

from everstep.trainer.tools.simulation.allocations import Allocations
from everstep.trainer.tools.simulation.damage import Change, History
from everstep.trainer.tools.simulation.failures import DAY, Failure
from everstep.trainer.tools.simulation.layouts import Layout
from everstep.trainer.tools.simulation.policies import Strategy, strategy, why_not
from everstep.trainer.tools.simulation.scenario import Batch, Policy, Scenario

LOSSES = {
    "overhead": "slower steps",
    "degraded": "missing GPUs",
    "recovery": "recoveries",
    "rejoin": "taking GPUs back",
    "restart": "restarts",
    "redone": "redone work",
    "saves": "checkpoints",
    "waiting": "waiting for GPUs",
    "limit": "time limits",
}


@dataclass(frozen=True, slots=True)
class Result:
    """The outcome of simulating one recovery policy on one sequence of failures.

    `seconds` has the time for "training" and for each of the `LOSSES`, and sums to the wall time.
    `interval` is the checkpoint interval. `timeline` has each new layout with its time, if it was
    requested.
    """

    seconds: dict[str, float]
    interruptions: int
    rollbacks: int
    interval: float
    timeline: list[tuple[float, Layout]]

    @property
    def goodput(self) -> float:
        """The time that stock Megatron needs for the job's progress, divided by the wall time.

        Steps that were rolled back do not count, and Megatron is assumed to run at full speed.
        """
        return self.seconds["training"] / sum(self.seconds.values())


def simulate(
    scenario: Scenario,
    failures: Sequence[Failure],
    policies: Iterable[Policy] = tuple(Policy),
    timeline: bool = False,
) -> dict[Policy, Result]:
    """Simulate each of these recovery policies that can run the job, on the same `failures`."""
    history = History(scenario, failures)
    possible = (policy for policy in policies if not why_not(scenario, policy))
    return {policy: play(scenario, history, policy, timeline) for policy in possible}


def play(scenario: Scenario, history: History, policy: Policy, timeline: bool = False) -> Result:
    """Simulate one recovery policy, which must be able to run the job."""
    job = strategy(scenario, policy)
    return _Run(scenario, job, timeline).play(history.changes(scenario, job.block))


@dataclass(slots=True)
class _Stretch:
    """A period of training that ends with a rollback, or with the save for a requeue.

    `seconds` is its length, and `work` is the time that the same steps would take at full speed.
    """

    seconds: float = 0.0
    work: float = 0.0
    is_rolled_back: bool = False


class _Run:
    """The state of the simulated job as time passes."""

    def __init__(self, scenario: Scenario, job: Strategy, timeline: bool) -> None:
        self._scenario = scenario
        self._job = job
        self._costs = scenario.all_costs
        self._pauses = scenario.batch is Batch.PAUSE
        self._seconds = dict.fromkeys(("training", *LOSSES), 0.0)
        self._stretches = [_Stretch()]
        self._interruptions = 0
        self._timeline: list[tuple[float, Layout]] = []
        self._records = timeline
        self._layout = Layout()
        self._replan_after_stall = False
        self._now = 0.0
        self._gpus_out = 0
        self._last_was_repair = False
        self._stall_cause = ""
        self._stall_end = 0.0
        self._unrecovered: set[Failure] = set()  # the failures since the job last trained
        self._ready_at = inf  # when the processes that start beside the job can join it
        self._warm_at = 0.0  # when the node that was repaired last has warmed up
        start_seconds = job.shared_restart + job.own_start
        self._allocations = Allocations(
            scenario,
            start_seconds,
            is_job_array=job.is_job_array,
            replaces_nodes=job.replaces_nodes,
        )
        # For a job that cannot train: when it could start again, and the work that it must repeat.
        self._earliest_start = 0.0
        self._to_repeat = 0.0

    def play(self, all_changes: Sequence[Change]) -> Result:
        first = bisect_left(all_changes, 0, key=attrgetter("at"))
        self._note(all_changes[:first])
        self._adopt(self._possible())
        if self._layout.throughput:
            self._allocations.begin(0.0, self._gpus_out)
        for at, simultaneous in groupby(all_changes[first:], attrgetter("at")):
            self._advance(at)
            if self._scenario.time_limit is None:
                self._decide(self._note(simultaneous))
                continue
            if seen := list(self._allocations.seen_by_job(simultaneous)):
                self._decide(self._note(seen))
            self._follow_scheduler()
        self._advance(self._scenario.days * DAY)
        return self._result()

    def _note(self, simultaneous: Iterable[Change]) -> list[Failure]:
        """Apply simultaneous failures and repairs, and return the failures that hit a GPU in use.

        The simulation knows only how many GPUs are idle, so it treats the highest-numbered GPUs as
        the idle ones.
        """
        at_work = self._layout.gpus + self._gpus_out
        job = self._job
        hits = []
        for at, block, before, after, failure, _ in simultaneous:
            if before != after:
                job.note(block, before, after)
                self._gpus_out += before - after
            if failure is None:
                self._warm_at = at + job.warm_up
            elif failure.gpu < at_work:
                hits.append(failure)
        return hits

    def _decide(self, hits: Sequence[Failure]) -> None:
        """Simulate how the job reacts to failures of GPUs in use (`hits`), or to other changes.

        If `hits` is empty, a repaired GPU may let the job grow. A failed GPU that counted as idle
        may still shrink it.
        """
        job = self._job
        before = self._layout
        if hits and before.throughput:
            self._interrupt(hits)
        self._last_was_repair = not hits
        if self._replan_after_stall:
            return
        after = self._possible()
        if not before.throughput:
            if after.throughput:
                begins_at = max(self._now, self._earliest_start)
                self._start("restart", begins_at, job.restart + self._to_repeat)
        elif not hits and after.throughput < before.throughput:
            # The GPU that failed counted as idle, but the job cannot do without it.
            self._interrupt(())
            if job.requeues_after_loss:
                after = self._possible()
        elif not hits and not self._grow(before, after):
            return
        self._adopt(after)

    def _grow(self, before: Layout, after: Layout) -> bool:
        """Stall for a better layout if it pays and its new nodes are warm, and return whether."""
        if after == before or not self._job.grows(before, after):
            return False
        if self._now < self._warm_at:
            if self._ready_at == inf:
                self._ready_at = self._warm_at
            return False
        self._stall_for("rejoin", self._job.pause_to_grow(before, after))
        return True

    def _interrupt(self, hits: Sequence[Failure]) -> None:
        """Stall for a recovery. A failure during a stall restarts the recovery."""
        job = self._job
        costs = self._costs
        layout = self._layout
        self._interruptions += 1
        self._unrecovered.update(hits)
        failures = self._unrecovered or {Failure(self._now, 0, 1, inf)}
        self._earliest_start = self._now + job.detect
        if self._allocations.is_closed or job.requeues_after_loss:
            write = costs.write if job.has_snapshots else 0.0
            self._earliest_start += write + costs.requeue
        if job.loses_state(failures, layout):
            if job.requeues_after_loss and any(failure.seconds for failure in failures):
                self._start("restart", self._earliest_start, job.restart)
            else:
                self._stall_for("restart", job.detect + job.restart)
            self._to_repeat = 0.0
            self._unrecovered.clear()
            if self._stretches[-1].seconds:
                self._stretches[-1].is_rolled_back = True
                self._stretches.append(_Stretch())
            return
        self._to_repeat = costs.redo + job.repeated(failures)
        self._stall_for("recovery", job.detect + self._to_repeat + job.recovery_from(hits, layout))
        if seconds := job.leave_out(layout):
            self._ready_at = self._now + job.detect + seconds

    def _follow_scheduler(self) -> None:
        """Get a new allocation if the job cannot train, is at its time limit, or gains by it."""
        if not self._layout.throughput:
            if self._allocations.returns:
                self._decide(self._note(self._allocations.release()))
        elif self._now >= self._stall_end:
            if self._now >= self._allocations.ends_at:
                self._save_and_requeue("limit")
            elif self._should_grow():
                self._save_and_requeue("rejoin")

    def _should_grow(self) -> bool:
        speed = self._layout.throughput
        if not (self._scenario.requeue_to_grow and speed < 1 and self._allocations.returns):
            return False
        return self._allocations.should_grow(self._now, speed, self._gpus_out, self._forecast)

    def _forecast(self, with_idle_nodes: bool) -> float:
        returns = self._allocations.returns.values() if with_idle_nodes else ()
        for change in returns:
            self._job.note(change.block, change.before, change.after)
        throughput = self._job.layout().throughput
        for change in returns:
            self._job.note(change.block, change.after, change.before)
        return throughput

    def _save_and_requeue(self, cause: str) -> None:
        """Resume in a new allocation without losing a step."""
        costs = self._costs
        self._stretches.append(_Stretch())
        self._earliest_start = self._now + costs.save + costs.write + costs.requeue
        self._to_repeat = 0.0
        self._start(cause, self._earliest_start, self._job.shared_restart)
        self._job.take_back()
        self._ready_at = inf
        self._job.adopt(Layout())  # No process stays warm.
        self._adopt(self._possible() if self._allocations.can_begin(self._gpus_out) else Layout())

    def _start(self, cause: str, begins_at: float, seconds: float) -> None:
        """Stall until a new allocation begins, and then for `seconds` and the launcher's start."""
        self._note(self._allocations.release())
        self._allocations.begin(begins_at, self._gpus_out)
        self._stall_for(cause, begins_at - self._now + seconds + self._job.own_start)

    def _stall_for(self, cause: str, seconds: float) -> None:
        if self._now >= self._stall_end or self._stall_cause != "restart":
            self._stall_cause = cause
        self._stall_end = max(self._stall_end, self._now + seconds)

    def _advance(self, until: float) -> None:
        """Simulate the time up to `until`. Changes during a stall take effect at its end."""
        while self._now < until:
            if self._now < self._stall_end:
                end = min(until, self._ready_at, self._stall_end)
                self._seconds[self._stall_cause] += end - self._now
            elif self._layout.throughput:
                end = min(until, self._ready_at, self._allocations.ends_at)
                self._unrecovered.clear()
                stretch = self._stretches[-1]
                stretch.seconds += end - self._now
                stretch.work += (end - self._now) * self._layout.throughput
            else:
                end = min(until, self._ready_at)
                self._seconds["waiting"] += end - self._now
            self._now = end
            if self._replan_after_stall and end >= self._stall_end:
                self._catch_up()
            if end == self._ready_at:
                self._job.take_back()
                self._ready_at = inf
                self._replan_after_stall = end < self._stall_end
                self._decide(())
            if self._scenario.time_limit and end in (self._stall_end, self._allocations.ends_at):
                self._follow_scheduler()
        self._replan_after_stall = self._now < self._stall_end

    def _catch_up(self) -> None:
        """React to the changes during the stall that has just ended."""
        before = self._layout
        after = self._possible()
        self._replan_after_stall = False
        may_grow = self._last_was_repair and after.throughput
        if not may_grow or self._grow(before, after) or after.throughput <= before.throughput:
            self._adopt(after)

    def _possible(self) -> Layout:
        if not (self._layout.throughput or self._allocations.can_begin(self._gpus_out)):
            return Layout()
        layout = self._job.layout()
        return Layout() if self._pauses and layout.throughput < 1 - 1e-9 else layout

    def _adopt(self, layout: Layout) -> None:
        if self._records and (layout != self._layout or not self._timeline):
            self._timeline.append((self._now, layout))
        self._job.adopt(layout)
        self._layout = layout
        if not layout.throughput:
            self._stall_end = self._now

    def _result(self) -> Result:
        job = self._job
        seconds = self._seconds
        save = self._costs.save
        rollbacks = sum(stretch.is_rolled_back for stretch in self._stretches)
        write = job.write
        between = sum(stretch.seconds for stretch in self._stretches) / max(1, rollbacks)
        # The first-order optimum of Daly 2006, but a save waits for a step and for the last write.
        best = max(sqrt(2 * save * between) - save, min(save, between), self._costs.step, write)
        interval = self._scenario.interval or job.interval or min(best, job.shared_interval)
        cycle = interval + save
        # A save to shared storage adds to the node-local ones. Where that is cheaper, it replaces
        # one, and a restart before the next then loads more slowly.
        slower = max(0.0, job.shared_restart - job.restart)
        shared_save = min(save, slower * interval / between) if rollbacks else 0.0
        shared = shared_save / (job.shared_interval + shared_save) if shared_save else 0.0
        for stretch in (stretch for stretch in self._stretches if stretch.seconds):
            unwritten = min(write, stretch.seconds) if stretch.is_rolled_back else 0.0
            cycles, tail = divmod(stretch.seconds - unwritten, cycle) if cycle else (0.0, 0.0)
            redone = tail + unwritten if stretch.is_rolled_back else 0.0
            saves = cycles * save + shared * (stretch.seconds - cycles * save - redone)
            kept = stretch.seconds - saves - redone
            speed = stretch.work / stretch.seconds
            seconds["saves"] += saves
            seconds["redone"] += redone
            seconds["degraded"] += kept * (1 - speed)
            seconds["overhead"] += kept * speed * (1 - 1 / job.step_ratio)
            seconds["training"] += kept * speed / job.step_ratio
        return Result(seconds, self._interruptions, rollbacks, interval, self._timeline)

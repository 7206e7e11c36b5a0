"""Has idle GPUs warm up while the job trains, and before they join it. This module is pure.

One cold rank makes all others wait for its CUDA context and its compilers. A new leader simply
repeats the order, which warm workers answer at once.

Spares wait until a recovery is over, so that they do not slow it down. In a job that lacks ranks,
as after a kill (`training_on`), GPUs begin as soon as their workers are ready.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable

from msgspec.structs import replace

from everstep.elastic.controller.base.events import Effect, Send
from everstep.elastic.controller.recovery.in_place import InPlace
from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.waiting import Timings
from everstep.elastic.protocol.journal.recovery import SpareWarmedEntry
from everstep.elastic.protocol.messages import WarmedUp, WarmSpares
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId

WARM_UP_STARTS = 4
"""The time for a warm-up, as a multiple of the job's start. It runs once for each kind of stage."""
WORTH_WAITING = 2
"""Newcomers join cold if the rest of the job is shorter than this many warm-ups."""
SHORTEST_WARM_UP_SECONDS = 30.0
"""A start may have been measured without the imports, which a newcomer has yet to do."""


class WarmUps:
    """The warm-ups of the idle workers of `job`. A worker that fails stays a cold spare."""

    def __init__(self, job: Job, in_place: InPlace) -> None:
        self._job = job
        self._in_place = in_place
        self._is_warm: dict[Member, bool] = {}
        """How the warm-ups of the idle workers have ended. None is ordered a second time."""
        self._ordered_for: tuple[int, int] | None = None
        """The generation, and the count of changes among the workers."""
        self._took = job.plan.megatron.warm_up_seconds if job.plan else 0.0
        self._has_failed = job.plan is not None and job.plan.megatron.has_warm_up_failed
        self._newcomers: tuple[Member, ...] = ()
        """The workers that would have joined the job, but for a warm-up."""
        self._joins_at = math.inf
        """The time at which they join even if they are cold."""

    @property
    def _seconds(self) -> float:
        least = self._job.limits.quiesce_timeout_seconds
        return max(WARM_UP_STARTS * self._in_place.start_seconds, least)

    @property
    def timings(self) -> Timings:
        """What the job has measured of its starts, pauses and warm-ups."""
        step = self._job.rates.step_seconds
        measured = self._in_place.start_seconds, *self._in_place.warm_pauses
        start, *pauses = (max(0.0, seconds - step) for seconds in measured)
        return Timings(start, min(pauses, default=0.0), self._took, max(pauses, default=0.0))

    @property
    def rest_seconds(self) -> float:
        """The time of the job's remaining steps. A new leader that has seen none expects many."""
        job = self._job
        step_seconds = job.rates.step_seconds
        return (job.shape.steps - job.step_in_flight()) * step_seconds if step_seconds else math.inf

    def may_succeed(self, cold: Collection[Member], now: float) -> bool:
        """Return whether these workers will be told to warm up, and can be expected to."""
        have_all_failed = self._has_failed and not self._took
        if have_all_failed or now >= self._joins_at:
            return False
        return self._due(cold) == set(cold) - self._job.placed

    def annotate_plan(self, plan: Plan) -> Plan:
        """Write into the next `plan` how warm-ups have gone, so that new leaders know it."""
        megatron_part = replace(
            plan.megatron, warm_up_seconds=self._took, has_warm_up_failed=self._has_failed
        )
        return replace(plan, megatron=megatron_part)

    def record_plan(self, plan: Plan) -> None:
        """Forget the warm processes that a new plan uses or ends."""
        self._is_warm = {
            member: is_warm
            for member, is_warm in self._is_warm.items()
            if member not in plan.members and (plan.is_in_place or not is_warm)
        }
        self._newcomers = ()
        self._joins_at = math.inf

    def record(self, report: WarmedUp, now: float) -> list[Effect]:
        """Record how a warm-up has ended, or that a warm process has died."""
        is_warm = not report.why_not
        if self._is_warm.get(report.member) is is_warm:
            return []
        self._is_warm[report.member] = is_warm
        # Without a duration, the report is about a process that was warm already.
        if report.seconds and is_warm:
            # A job that waits for a successor also waits for its worker's start and its GPU's test.
            is_successor = report.member.device in self._awaited
            self._took = max(report.seconds, now - self._job.planned_at if is_successor else 0.0)
        elif report.seconds:
            self._has_failed = True
        self._admit_if_due(now)
        entry = SpareWarmedEntry(
            generation=report.generation,
            member=str(report.member),
            seconds=round(report.seconds, 3),
            why_not=report.why_not or None,
        )
        return [entry]

    def order(self, now: float) -> list[Effect]:
        """Order the warm-ups that are due. The data indexes exist once the ranks have started."""
        job = self._job
        self._admit_if_due(now)
        if not (self._is_urgent() or self._has_recovered()) or self._in_place.why_not():
            return []
        available = job.generation, job.members.changes
        if available == self._ordered_for:
            return []
        self._ordered_for = available
        if not (due := self._due(job.members.alive())):
            return []
        # A spare may also have to import what the measured start had preloaded.
        seconds = self._seconds + job.limits.spawn_timeout_seconds
        return [Send(WarmSpares(job.generation, tuple(sorted(due)), seconds, self._stage_of(due)))]

    def _stage_of(self, due: set[Member]) -> int | None:
        """Return the stage of a single successor, which gets its place back with its replica.

        In any other case the planner may choose another stage, for which all would then wait.
        """
        plans = self._job.plans
        if len(self._awaited) != 1 or len(plans) < 2:
            return None
        previous = plans[sorted(plans)[-2]]
        if len(previous.whole_placement) != len(previous.placement):
            return None
        stages = {member.device: place.stage for place, member in previous.placement}
        # The others of the dropped replica are warm already.
        is_only_cold = all(it in previous.members or it.device in self._awaited for it in due)
        return stages.get(self._awaited[0]) if is_only_cold else None

    def are_awaited(self, newcomers: Iterable[Member], now: float) -> bool:
        """Return whether the job should train on without `newcomers` until they are warm."""
        self._newcomers = tuple(newcomers)
        if self._in_place.why_not() or not self._is_warm_up_coming():
            self._joins_at = math.inf
            return False
        self._joins_at = min(self._joins_at, now + self._seconds)
        return now < self._joins_at

    def _admit_if_due(self, now: float) -> None:
        """Have the job consider its growth again once the newcomers are no longer awaited."""
        if self._newcomers and not self.are_awaited(self._newcomers, now):
            self._newcomers = ()
            self._job.members.reconsider()

    def _is_warm_up_coming(self) -> bool:
        members = self._job.members
        workers = members.workers()
        # The rest of a dropped replica is warm, and would otherwise come back early as a guest.
        successors = (workers[device] for device in self._awaited if device in workers)
        if self._due(successors) or not members.starting().isdisjoint(self._awaited):
            return True
        alive = (member for member in self._newcomers if not members.is_gone(member))
        return self._has_time() and bool(self._due(alive))

    def _has_time(self) -> bool:
        seconds = max(self.timings.expected_warm_up, SHORTEST_WARM_UP_SECONDS)
        return self.rest_seconds >= WORTH_WAITING * seconds

    def _is_urgent(self) -> bool:
        """Return whether a recovery in place has left ranks vacant that idle GPUs could take."""
        job = self._job
        if job.plan is None or not job.plan.is_in_place:
            return False
        is_short = len(job.placed) < job.shape.workers
        return bool(self._awaited) or (is_short and self._has_time())

    @property
    def _awaited(self) -> tuple[DeviceId, ...]:
        return self._job.plan.megatron.awaited if self._job.plan else ()

    def _has_recovered(self) -> bool:
        job = self._job
        plan = job.plan
        if plan is None or not job.has_trained or job.ran != plan.generation:
            return False
        # A recovery that repeats a step for its check is not over until the one after that.
        return plan.megatron.check is None or job.step_in_flight() > plan.resume_step + 1

    def _due(self, members: Iterable[Member]) -> set[Member]:
        idle = set(members) - self._job.placed - self._is_warm.keys()
        avoided = self._job.situation().avoided if idle else ()
        return {member for member in idle if member.device not in avoided}

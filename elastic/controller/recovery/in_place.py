"""Decides whether healthy ranks keep their processes through a recovery. This module is pure.

It decides twice. The order to stop lets the ranks try to stay, and the plan, which knows more about
the failure, lets the workers use the processes that did.

Until such a plan commits a step, any error, hang or lost connection may come from a kept process.
The failure policy then bans recovery in place for some recoveries, as it does if no rank manages to
stay. A rank that is stuck while it leaves is replaced alone, but waiting for it is slower than a
restart, so the policy hears of that too. A rank that only avoids the user's cleanup code, or a
known fault of torch or NCCL, has not failed.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection

from msgspec.structs import replace

from everstep.elastic.controller.changes.pauses import Pauses
from everstep.elastic.controller.policy.policy import FailurePolicy
from everstep.elastic.controller.results.wrong_results import WrongResults
from everstep.elastic.controller.snapshots.recovery_checks import RecoveryChecks
from everstep.elastic.controller.snapshots.states import States
from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.payoff import RECENT_PAUSES
from everstep.elastic.planning.planner import Restart, is_better, plan_restart
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.protocol.attempts import Error, ErrorKind
from everstep.elastic.protocol.bans import Subject
from everstep.elastic.protocol.messages import Origin, Quiesce
from everstep.elastic.protocol.plan import NoPlan, Plan
from everstep.elastic.protocol.topology import Member

STAGE_STARTS = 3
"""The time for each phase of an attempt, as a multiple of a whole start of new processes."""


class InPlace:
    """The recoveries in place of `job`."""

    def __init__(
        self,
        job: Job,
        policy: FailurePolicy,
        pauses: Pauses,
        states: States,
        checks: RecoveryChecks,
        results: WrongResults,
    ) -> None:
        self._job = job
        self._pauses = pauses
        self._states = states
        self._checks = checks
        self._results = results
        self._policy = policy
        self._why_killed = ""

    def error_in_leaving(self, now: float) -> Error | None:
        """Return what went wrong when the ranks tried to keep their processes, if anything."""
        answers = self._job.quiescence.answers.values()
        gave_up = [answer for answer in answers if answer.why_new and not answer.is_by_choice]
        if gave_up and all(answer.origin is Origin.NEW for answer in answers):
            return Error(ErrorKind.IN_PLACE, f"no rank could stay: {gave_up[0].why_new}", now)
        late = next((answer for answer in gave_up if answer.is_late), None)
        return Error(ErrorKind.STUCK_ABORT, late.why_new, now, late.member) if late else None

    # The order to stop.

    def why_not(self) -> str:
        """Return why all ranks of the next plan must be new processes, or ""."""
        job = self._job
        plan = self._job.plan
        if why := job.shape.megatron.why_new_processes:
            return why
        if plan is None:
            return "the job is starting"
        if ban := self._job.bans.of(Subject.IN_PLACE):
            if ban.recoveries is None:
                return ban.reason
            return f"the recovery in place failed: {ban.reason}"
        if why := self._policy.why_new_processes():
            return why
        if job.announced is not None and not job.announced.in_place:
            return self._why_killed or "an earlier leader had the ranks killed"
        return self._obstacle(plan)

    def _obstacle(self, plan: Plan) -> str:
        """Return what in the job's present state rules out a recovery in place, or ""."""
        job = self._job
        if job.ending is not None:
            return "the job is ending"
        if job.next_trial or job.updates.is_on_trial(plan.generation):
            return "an update changes the command"
        if why := self._results.why_new_processes:
            return why
        if self._states.why_no_snapshots:
            return "the job takes no snapshots"
        return self._checks.why_new_processes

    def add_to_order(self, quiesce: Quiesce, why_not: str = "") -> Quiesce:
        """Let the ranks that `quiesce` stops keep their processes, if they may."""
        job = self._job
        plan = self._job.plan
        is_starting = plan is None or job.ran != plan.generation
        if is_starting and not (job.is_announced or self._policy.evidence.is_in_place):
            why_not = "the ranks were still starting"
        self._why_killed = self.why_not() or why_not
        if self._why_killed or plan is None:
            return quiesce
        return replace(
            quiesce,
            in_place=True,
            abort_all=quiesce.abort_all or (quiesce.urgent and is_starting),
            replaced=_neighbors(plan, quiesce.lost, job.shape.megatron.neighbors),
        )

    # The plan.

    def resting(self) -> Collection[Member]:
        """Return the workers whose warm processes the next plan may use."""
        return () if self.why_not() else self._job.quiescence.resting

    def is_warm(self, plan: Plan | NoPlan) -> bool:
        """Return whether `plan` needs no new process."""
        return isinstance(plan, Plan) and plan.members.issubset(self.resting())

    def warmest(
        self, situation: PlannerInput, restart: Restart
    ) -> tuple[PlannerInput, Plan | NoPlan]:
        """Make the next plan, and leave out the cold workers if the warm ones do just as well."""
        shape = self._job.shape
        resting = self.resting()
        plan = plan_restart(shape, situation, restart)
        if isinstance(plan, NoPlan) or len(resting) < len(plan.members) or self.is_warm(plan):
            return situation, plan
        warm = {device: it for device, it in situation.admitted.items() if it in resting}
        only_warm = dataclasses.replace(situation, workers=warm)
        other = plan_restart(shape, only_warm, restart)
        if isinstance(other, NoPlan) or is_better(plan, other):
            return situation, plan
        pauses_again = situation.damaged_in(other) - situation.damaged_in(plan)
        return (situation, plan) if pauses_again else (only_warm, other)

    def has_warm_spare(self, plan: Plan) -> bool:
        """Return whether a rank of `plan` goes to a process that has only warmed up."""
        origins = map(self._job.quiescence.resting.get, plan.members)
        return plan.is_in_place and Origin.WARM_SPARE in origins

    def add_to_plan(self, plan: Plan) -> Plan:
        """Let `plan` use the resting processes, if it may and has any, and set their deadline."""
        job = self._job
        megatron_part = plan.megatron
        if plan.members.isdisjoint(self.resting()):
            return plan
        seconds = max(STAGE_STARTS * self.start_seconds, job.limits.quiesce_timeout_seconds)
        if plan.checkpoint is not None or megatron_part.folder:
            seconds += job.checkpoint_settings.timeout_seconds
        megatron_part = replace(
            megatron_part, in_place=True, stage_seconds=seconds, is_warm=self.is_warm(plan)
        )
        return replace(plan, megatron=megatron_part)

    @property
    def start_seconds(self) -> float:
        """The time that new processes last took from their plan to its first step."""
        job = self._job
        plan = self._job.plan
        if plan is None:
            return 0.0
        known = plan.megatron.start_seconds
        if plan.is_in_place:
            return known
        return self._pauses.latest or max(known, job.running_since - job.planned_at)

    @property
    def warm_pauses(self) -> tuple[float, ...]:
        """The same times for the latest plans that needed no new process, oldest first."""
        plan = self._job.plan
        if plan is None:
            return ()
        known = plan.megatron.warm_pauses
        if not (plan.megatron.is_warm and self._pauses.latest):
            return known
        return (*known, self._pauses.latest)[-RECENT_PAUSES:]

    def annotate_plan(self, plan: Plan) -> Plan:
        """Write what earlier plans have shown into the next `plan`, so that new leaders know it."""
        if self._job.shape.megatron.why_new_processes:
            return plan
        megatron_part = replace(
            plan.megatron,
            start_seconds=self.start_seconds,
            warm_pauses=self.warm_pauses,
            shrunk_at=self._shrunk_at(plan),
        )
        return replace(plan, megatron=megatron_part)

    def _shrunk_at(self, plan: Plan) -> int | None:
        earlier = self._job.plan.megatron.shrunk_at if self._job.plan else None
        if earlier is not None and earlier < plan.resume_step:
            return earlier
        return plan.resume_step if len(plan.full_tp_replicas) < self._job.shape.replicas else None


def _neighbors(plan: Plan, lost: Collection[Member], size: int) -> tuple[Member, ...]:
    """Return the survivors whose block of `size` ranks has lost one, which no abort repairs."""
    if size <= 1 or not (gone := set(lost)):
        return ()
    # Finding a rank takes long in a large job, so only the replicas around a loss are searched.
    order = plan.full_tp_replicas
    hit = {place.replica for place, member in plan.placement if member in gone}
    near = {replica for guest in plan.guests for replica in guest.replicas}
    for index in map(order.index, hit - near):
        near.update(order[(index + offset) % len(order)] for offset in range(-size, size))
    blocks = {
        member: (plan.guest_of(replica), plan.rank_in_world(place) // size)
        for replica in sorted(near)
        for place, member in plan.rows[replica]
    }
    damaged = {blocks[member] for member in gone}
    return tuple(it for it, block in blocks.items() if block in damaged and it not in gone)

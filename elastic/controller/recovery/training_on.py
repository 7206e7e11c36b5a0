"""Lets a job train without the replicas whose processes are cold. This module is pure.

The planner compares that with waiting (`elastic.planning.waiting`). The plan names the GPUs that it
does without, which then warm up (`warm_ups`), and join like any others that return (`draining`).
No new guest forms for so short a time.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Set
from dataclasses import dataclass

from msgspec.structs import replace

from everstep.elastic.controller.recovery.in_place import InPlace
from everstep.elastic.controller.recovery.warm_ups import WarmUps
from everstep.elastic.controller.snapshots.recovery_checks import RecoveryChecks
from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.costs.memory import has_margin
from everstep.elastic.planning.planner import Restart, is_better, plan_restart
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.planning.waiting import SHORT_WAIT_SECONDS, TimeLost, time_lost
from everstep.elastic.protocol.plan import NoPlan, Plan
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId


@dataclass(frozen=True, slots=True)
class WarmPlan:
    """A `plan` that needs no new process, its input, and how it compares with waiting for some."""

    plan: Plan
    situation: PlannerInput
    cold: tuple[DeviceId, ...]
    lost: TimeLost

    def annotate_plan(self, plan: Plan) -> Plan:
        """Add the forecast to the chosen `plan`, and the GPUs that it does without for now."""
        awaited = self.cold if self.lost.trains_on else ()
        megatron_part = replace(plan.megatron, awaited=awaited)
        return replace(plan, megatron=megatron_part, reason=f"{plan.reason}; {self.lost}")


class TrainingOn:
    """The alternative to making all ranks of `job` wait for a new process."""

    def __init__(
        self, job: Job, checks: RecoveryChecks, in_place: InPlace, warm_ups: WarmUps
    ) -> None:
        self._job = job
        self._checks = checks
        self._in_place = in_place
        self._warm_ups = warm_ups

    def consider(self, situation: PlannerInput, restart: Restart, now: float) -> WarmPlan | None:
        """Return a plan without the cold workers, if the job has any use for them and a choice."""
        job = self._job
        before = job.plan
        resting = self._in_place.resting()
        if before is None or not resting or not self._may_shrink(situation, restart.state.step):
            return None
        hoped = plan_restart(job.shape, situation.with_starting(job.members.starting()), restart)
        if isinstance(hoped, NoPlan) or not (cold := hoped.members.difference(resting)):
            return None

        warm = _with_only(situation, set(resting))
        plan = plan_restart(job.shape, warm, restart)
        if isinstance(plan, Plan) and (new_guests := _guests(plan) - _guests(before)):
            # All would wait while these compile for their new shapes, and then again at the rejoin.
            warm = _with_only(situation, set(resting).difference(*new_guests))
            plan = plan_restart(job.shape, warm, restart)
        if isinstance(plan, NoPlan) or not is_better(hoped, plan):
            return None
        if self._checks.doubts_layout_of(plan) or not has_margin(job.shape, plan):
            return None
        can_warm_up = self._warm_ups.may_succeed(cold, now)
        if not job.stops_at_once and self._would_pause_again(before, plan, cold, can_warm_up):
            return None

        lost = time_lost(
            self._warm_ups.timings,
            min(1.0, plan.throughput / hoped.throughput),
            self._warm_ups.rest_seconds,
            job.rates.between_failures(now),
            can_warm_up=can_warm_up,
        )
        return WarmPlan(plan, warm, tuple(sorted(member.device for member in cold)), lost)

    def _may_shrink(self, situation: PlannerInput, loaded_step: int) -> bool:
        job = self._job
        rules = job.shape.megatron
        if not rules.may_train_on or self._in_place.start_seconds < SHORT_WAIT_SECONDS:
            return False
        # A rerun or a new size needs its own layout, and a warm-up needs a job that has trained.
        is_free = job.may_resize and not situation.is_resized
        # A step's snapshot may be complete before its ranks have reported it.
        return is_free and max(job.step_in_flight(), loaded_step + 1) > rules.first_step

    def _would_pause_again(
        self, before: Plan, plan: Plan, cold: Set[Member], can_warm_up: bool
    ) -> bool:
        """Return whether a pause that no failure has forced would only lead to another like it."""
        if not cold.isdisjoint(before.members):
            # A rank has not kept its process, and its successor might not either.
            return True
        if plan.members == before.members and not cold.isdisjoint(self._job.members.alive()):
            # The job has paused to let them join cold.
            return True
        return not (can_warm_up or is_better(plan, before))


def _with_only(situation: PlannerInput, members: set[Member]) -> PlannerInput:
    workers = {device: it for device, it in situation.admitted.items() if it in members}
    return dataclasses.replace(situation, workers=workers)


def _guests(plan: Plan) -> set[frozenset[Member]]:
    """Return the workers of each guest."""
    return {
        frozenset(member for replica in guest.replicas for _, member in plan.rows[replica])
        for guest in plan.guests
    }

"""Makes the next plan, once its state is chosen and the last one is judged. This module is pure.

The job may have to wait first: for a snapshot to be written, for the failure policy's pause
(`retries`), for workers that are starting (`replacements`) unless it trains without them
(`training_on`), or for more GPUs (`shortage`). A job that is ending gets a plan only to save a
checkpoint.
"""

from __future__ import annotations

import dataclasses

from everstep.elastic.controller.base.events import Effect
from everstep.elastic.controller.policy.policy import FailurePolicy
from everstep.elastic.controller.recovery.in_place import InPlace
from everstep.elastic.controller.recovery.replacements import Replacements
from everstep.elastic.controller.recovery.retries import Retries
from everstep.elastic.controller.recovery.shortage import Shortage
from everstep.elastic.controller.recovery.training_on import TrainingOn
from everstep.elastic.controller.results.rollbacks import Rollbacks
from everstep.elastic.controller.results.wrong_results import WrongResults
from everstep.elastic.controller.shutdown.shutdown import Shutdown
from everstep.elastic.controller.snapshots.recovery_checks import RecoveryChecks
from everstep.elastic.controller.snapshots.states import States
from everstep.elastic.controller.snapshots.terminations import Terminations
from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.planner import plan_restart
from everstep.elastic.planning.restore_points import RestorePoint
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.protocol.plan import NoPlan, Plan


class PlanChoice:
    """The choice of the layout with which `job` continues, and of the time for it."""

    def __init__(
        self,
        job: Job,
        policy: FailurePolicy,
        states: States,
        rollbacks: Rollbacks,
        terminations: Terminations,
        in_place: InPlace,
        training_on: TrainingOn,
        checks: RecoveryChecks,
        results: WrongResults,
        end: Shutdown,
    ) -> None:
        self._job = job
        self._policy = policy
        self._states = states
        self._rollbacks = rollbacks
        self._terminations = terminations
        self._in_place = in_place
        self._training_on = training_on
        self._checks = checks
        self._results = results
        self._end = end
        self._retries = Retries(job, policy, states)
        self._replacements = Replacements(job)
        self._shortage = Shortage(job, states, terminations, end)

    def record_plan(self) -> None:
        """End all waits, because a new plan was published."""
        self._replacements = Replacements(self._job)
        self._shortage.record_plan()

    def choose(self, newest: RestorePoint, now: float) -> Plan | list[Effect]:
        """Return the plan to publish, or else the effects of waiting or of ending the job.

        The plan loads `newest`, unless that does not load or a step must be repeated.
        """
        effects = self._before_ranks(newest, now)
        if effects is not None:
            return effects

        state = self._instead_of(newest)
        restart = self._states.restart_from(state)
        situation = self._situation(state, newest)
        warm = self._training_on.consider(situation, restart, now)
        if warm is not None and warm.lost.trains_on:
            fewer = self._complete(warm.plan, warm.situation, state, newest)
            return warm.annotate_plan(fewer)
        chosen_from, plan = self._in_place.warmest(situation, restart)
        written: list[Effect] = []
        if isinstance(plan, NoPlan) and self._terminations.nodes:
            written = self._states.write(state, now)
        is_warm = self._in_place.is_warm(plan)
        waits = self._replacements.wait(situation, restart, plan, now, is_warm=is_warm)
        if waits is not None:
            return written + waits
        if isinstance(plan, NoPlan):
            return written + self._without_layout(state, plan.reason, now)
        if self._would_spoil_resume(plan, state):
            return self._end.finish(state)
        plan = self._complete(plan, chosen_from, state, newest)
        return plan if warm is None else warm.annotate_plan(plan)

    def _complete(
        self, plan: Plan, chosen_from: PlannerInput, state: RestorePoint, newest: RestorePoint
    ) -> Plan:
        """Add to the chosen layout which processes it keeps, and how it is checked.

        A new kind of recovery begins at an earlier state, to repeat a known step.
        """
        job = self._job
        states = self._states
        if state.step < newest.step:
            self._rollbacks.move_aside(newest.step)
        plan = self._in_place.add_to_plan(plan)
        self._checks.follow_command(job.updates.applied)
        is_trial = job.next_trial is not None
        if job.ending or is_trial or states.rollback or self._results.awaits_rerun:
            check = self._checks.without_repeat(plan, is_trial=is_trial)
            loaded = state
        else:
            has_warm_spare = self._in_place.has_warm_spare(plan)
            check, loaded = states.to_check(plan, state, has_warm_spare=has_warm_spare)
        if loaded != state:
            earlier = plan_restart(job.shape, chosen_from, states.restart_from(loaded))
            assert isinstance(earlier, Plan), "the layout does not depend on the state"
            plan = self._in_place.add_to_plan(earlier)
        return self._checks.annotate_plan(plan, check)

    def _before_ranks(self, state: RestorePoint, now: float) -> list[Effect] | None:
        """Do what must precede new ranks, or replaces them. Returns None once they may start."""
        if self._job.ending is not None:
            last = self._end.without_ranks(state, now)
            if last is not None:
                return last
        is_leaving = self._terminations.hold_all_copies(state.holders)
        needs_copy = is_leaving or self._rollbacks.abandons_checkpoint(state)
        if needs_copy and (order := self._states.write(state, now)):
            return order
        return self._retries.wait(state, now)

    def _instead_of(self, state: RestorePoint) -> RestorePoint:
        """Return the checkpoint if the policy has given up the snapshot, or else `state`."""
        decision = self._policy.decision
        if decision is None or not decision.sets_snapshot_aside or self._job.ending is not None:
            return state
        checkpoint = self._policy.checkpoint
        # A rollback may have chosen a still older state since.
        return checkpoint if checkpoint and checkpoint.step <= state.step else state

    def _situation(self, state: RestorePoint, newest: RestorePoint) -> PlannerInput:
        situation = self._job.situation()
        if state != newest:
            why = f"the snapshot of iteration {newest.step + 1} does not load"
            situation = dataclasses.replace(situation, rollback=why)
        if self._job.ending is None:
            situation = self._terminations.without_them(situation)
        return situation

    def _without_layout(self, state: RestorePoint, reason: str, now: float) -> list[Effect]:
        """Wait or end the job, because no layout is possible with these workers."""
        job = self._job
        if job.ending is not None:
            return self._end.by_writing(state, reason, now)
        if job.plans:
            return self._shortage.wait(state, reason, now)
        return [] if self._shortage.delays_start(now) else self._end.halt(reason, now)

    def _would_spoil_resume(self, plan: Plan, state: RestorePoint) -> bool:
        """Return whether the rest of a terminated job would turn its snapshot into a checkpoint.

        Back at its full size, Megatron would ignore that checkpoint's random states.
        """
        job = self._job
        if job.ending is None or job.plan is None or not self._terminations.nodes:
            return False
        is_smaller = len(plan.whole_placement) < len(job.plan.whole_placement)
        return is_smaller and self._states.is_saved(state)

"""Lets the next plan begin at an earlier state, to repeat a known step. This module is pure.

A new kind of recovery does so for its check (`recovery_checks`).
"""

from __future__ import annotations

from everstep.elastic.controller.recovery.in_place import InPlace
from everstep.elastic.controller.results.wrong_results import WrongResults
from everstep.elastic.controller.snapshots.recovery_checks import RecoveryChecks
from everstep.elastic.controller.snapshots.states import States
from everstep.elastic.controller.state.job import Job
from everstep.elastic.controller.state.updates import Updates
from everstep.elastic.planning.planner import plan_restart
from everstep.elastic.planning.restore_points import RestorePoint
from everstep.elastic.planning.situation import PlannerInput
from everstep.elastic.protocol.plan import Plan


class RepeatedSteps:
    """The steps that the plans of `job` run again, to compare their results."""

    def __init__(
        self,
        job: Job,
        updates: Updates,
        states: States,
        checks: RecoveryChecks,
        results: WrongResults,
        in_place: InPlace,
    ) -> None:
        self._job = job
        self._updates = updates
        self._states = states
        self._checks = checks
        self._results = results
        self._in_place = in_place

    def add_to_plan(
        self,
        plan: Plan,
        state: RestorePoint,
        situation: PlannerInput,
        now: float,
        *,
        is_trial: bool,
    ) -> Plan:
        """Add its check to `plan`, which was made from `situation` to load `state`."""
        states = self._states
        self._checks.follow_command(self._updates.applied)
        if self._job.ending or is_trial or states.rollback or self._results.awaits_rerun:
            check = self._checks.without_repeat(plan, is_trial=is_trial)
            loaded = state
        else:
            has_warm_spare = self._in_place.has_warm_spare(plan)
            check, loaded = states.to_check(plan, state, has_warm_spare=has_warm_spare)
        if loaded != state:
            earlier = plan_restart(self._job.shape, situation, states.restart_from(loaded))
            assert isinstance(earlier, Plan), "the layout does not depend on the state"
            plan = self._in_place.add_to_plan(earlier, now)
        return self._checks.annotate_plan(plan, check)

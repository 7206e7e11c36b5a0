"""Says whether a job that trains can afford a pause, a new size or a new command. It is pure.

Each of them restarts the ranks, which the job could also do without.
"""

from __future__ import annotations

from everstep.elastic.controller.base.events import Effect
from everstep.elastic.controller.snapshots.recovery_checks import RecoveryChecks
from everstep.elastic.controller.snapshots.states import States
from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.planner import Restart, plan_restart
from everstep.elastic.planning.restore_points import RestorePoint
from everstep.elastic.planning.shape.command_shape import with_command
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.protocol.bans import Subject
from everstep.elastic.protocol.plan import NoPlan, Plan
from everstep.elastic.protocol.recovery_checks import RecoveryKind
from everstep.elastic.protocol.updates import Update


class PlannedChanges:
    """The obstacles to changes of `job` that no failure forces."""

    def __init__(self, job: Job, states: States, checks: RecoveryChecks) -> None:
        self._job = job
        self._saves = job.saves
        self._states = states
        self._checks = checks

    @property
    def _survives_a_pause(self) -> bool:
        """Whether new ranks would have a snapshot or a checkpoint to load."""
        return self._states.takes_snapshots or self._saves.is_on

    @property
    def may_pause(self) -> bool:
        """Whether the ranks could keep their state through a pause, or have only just saved it."""
        can_store = self._states.takes_snapshots or not self._saves.are_scripts_only
        return can_store or self._saves.is_fresh(self._states.committed)

    @property
    def may_resize(self) -> bool:
        """Whether the job may resize now, without losing its state or reverting an update."""
        is_trying = self.planned_trial is not None and not self._job.has_trained
        is_unfit = self._checks.why_not(RecoveryKind.FEWER_REPLICAS)
        return self._survives_a_pause and not (is_trying or is_unfit)

    @property
    def planned_trial(self) -> Update | None:
        """The update that the latest plan tries, if any."""
        plan = self._job.plan
        return plan.megatron.trial if plan else None

    def size_problem(self, replicas: int) -> str:
        """Return what the job has learned against this size, or ""."""
        if not self._survives_a_pause:
            return "the job takes no snapshots and has no --save, so a restart would lose it"
        for ban in self._job.bans.active:
            if 0 < replicas <= ban.replicas or ban.feature == Subject.FEWER_REPLICAS:
                return ban.reason
        return self._checks.why_not(RecoveryKind.FEWER_REPLICAS)

    def leave_wrong_size(self) -> list[Effect]:
        """Return to the script's own size, if one that the job has scaled to fails a later step."""
        job = self._job
        why = self._checks.why_not(RecoveryKind.FEWER_REPLICAS)
        size = job.shape.scaling.first if job.shape.scaling else job.shape.replicas
        is_wrong = why and self._checks.has_stopped and job.has_trained
        if not is_wrong or size == job.shape.replicas or job.ending is not None:
            return []
        return job.return_to_size(size, why)

    def update_problem(self, update: Update) -> str:
        """Return why the job cannot try this `everstep update` now, or ""."""
        done = self._job.step_in_flight()
        shape = with_command(self._job.shape, update.shape)
        if shape.steps <= done:
            return (
                f"the new command ends after iteration {shape.steps}, but the job has already done "
                f"{done}; give it more iterations, or stop the job"
            )
        plan = self._plan_with(shape)
        if isinstance(plan, NoPlan):
            return f"the job cannot restart with the new command now: {plan.reason}"
        return ""

    def _plan_with(self, shape: JobShape) -> Plan | NoPlan:
        if not self._survives_a_pause:
            return NoPlan("it has neither snapshots nor --save, so a restart would lose the run")
        committed = self._states.committed
        restart = Restart(RestorePoint(committed), committed, self._job.members.agents)
        return plan_restart(shape, self._job.situation(), restart)

"""Updates of the arguments or the code of a job on Megatron's loop. This module is pure.

`elastic.controller.updates` describes the steps of an update. On this loop, the ranks restart with
the new command, which may change the job's parallel layout and sizes (`JobShape`). The new command
becomes permanent once it has committed a step, and is reverted if it fails sooner. The ranks delay
that first commit by `elastic.protocol.updates.TRIAL_STEPS` steps.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from everstep.elastic.controller.events import Effect
from everstep.elastic.controller.generations import Job
from everstep.elastic.controller.updates import Updates
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.megatron.command_shape import command_shape, with_command
from everstep.elastic.planning.megatron.full_replicas import rules_of
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.plan import NoPlan, Plan
from everstep.elastic.protocol.updates import Update, UpdateRequested


class CommandUpdates(Updates):
    """The handling of `everstep update` for a `job` on Megatron's loop.

    `plan_with` tests whether the job could run with another `JobShape`, by making a plan for it.
    """

    def __init__(self, job: Job, plan_with: Callable[[JobShape, float], Plan | NoPlan]) -> None:
        super().__init__(job, rules_of(job.shape).update)
        self._plan_with = plan_with
        self._first_shape = command_shape(job.shape)
        self._shaped_for: Update | None = None
        self._use(self._current)

    def _validation_error(self, update: Update, now: float) -> str:
        job = self._job
        shape = with_command(job.shape, update.shape)
        if shape.steps <= job.step_in_flight():
            return (
                f"the new command ends after iteration {shape.steps}, but the job has already done "
                f"{job.step_in_flight()}; give it more iterations, or stop the job"
            )
        if isinstance(plan := self._plan_with(shape, now), NoPlan):
            return f"the job cannot restart with the new command now: {plan.reason}"
        return ""

    def prepare_plan(self) -> None:
        """Switch the job to the parallel layout and sizes of the command that it will run next.

        `everstep update` may have changed the training command.
        """
        self._use(self._next_trial or self._current)

    def hand_to(self, plan: Plan, cause: str) -> tuple[Plan, list[Effect]]:
        """Return `plan` with the training command that its ranks must run.

        If the job was trying a command from `everstep update` and was interrupted before it
        committed a step, it returns to the old command. `cause` describes the interruption.
        """
        return self._with_trial(plan, self._next_trial, cause)

    def recall(self, requests: Iterable[UpdateRequested], journaled: Journaled) -> list[Effect]:
        """Restore the state of `everstep update` after a change of leader.

        This includes the parallel layout and sizes (`JobShape`) of the current training command.
        """
        if (plan := self._job.plan) is not None and plan.snapshots is not None:
            self._use(plan.snapshots.command)
        return super().recall(requests, journaled)

    def _use(self, update: Update | None) -> None:
        if update != self._shaped_for:
            self._shaped_for = update
            shape = update.shape if update else self._first_shape
            self._job.shape = with_command(self._job.shape, shape)

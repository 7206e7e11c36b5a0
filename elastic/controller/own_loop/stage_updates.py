"""Applies `everstep update` to a job on everstep's loop. This module is pure.

`elastic.controller.updates` describes the procedure. On this loop, an update changes the training
stages, which are ranges of steps with their own data blend, batch size and similar settings. No
worker restarts and the job keeps its parallel layout. The step at which an update takes effect is
known only once the workers have paused, so the trainer computes the new stages at that point. The
stages describe the whole run, so a rollback to an earlier step has nothing to undo.

A plan that rolls back, reruns a step or reuses the gradients of an interrupted step never tries an
update. No plan reuses gradients that were computed under a reverted update.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from msgspec.structs import replace

from everstep.elastic.controller.events import Effect
from everstep.elastic.controller.updates import Updates
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.requests import UpdateRefusedEntry
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.updates import CheckUpdate, Update, UpdateChecked, UpdateRequested

if TYPE_CHECKING:
    from everstep.elastic.controller.generations import Job

TOO_LATE = "the job has no steps left to apply the update to"


def _refused(order: CheckUpdate, checked: Update) -> UpdateChecked:
    return UpdateChecked(checked.id, problem="this job has no training stages")


@dataclass(frozen=True, slots=True)
class Staging:
    """The trainer's hooks through which the controller applies an `everstep update`.

    The update changes the schedule of settings such as the data blend or the batch size. The
    controller does not interpret that schedule.
    """

    restaged: Callable[[CheckUpdate, Update], UpdateChecked] = _refused
    """A pure, fast function that recomputes a validated `everstep update` for the step at which it
    takes effect."""
    first: Update | None = None
    """The `everstep update` from before the job's restart that still applies, if any."""


NO_STAGING = Staging()


class StageUpdates(Updates):
    """The handling of `everstep update` for the training stages of a `job` on everstep's loop."""

    def __init__(self, job: Job, staging: Staging) -> None:
        super().__init__(job, staging.first)
        self._restaged = staging.restaged

    def _validation_error(self, update: Update, now: float) -> str:
        return TOO_LATE if self._job.step_in_flight() >= self._job.shape.steps - 1 else ""

    def hand_to(self, plan: Plan, cause: str) -> tuple[Plan, list[Effect]]:
        """Return `plan` with the schedule of training settings that its workers must follow.

        If the job was trying a schedule from `everstep update` and was interrupted before it
        committed a step, it returns to the old schedule. `cause` describes the interruption.
        """
        entries = self.record_commit(max(self._job.commits.newest, plan.resume_step - 1))
        trial, passed = None, self._next_trial
        # A rerun must repeat its step unchanged.
        is_fresh = not (plan.rolls_back or self._job.pending_reruns.open or _keeps(plan))
        if passed is not None and is_fresh:
            if plan.resume_step >= self._job.shape.steps:
                entries += self._drop(UpdateRefusedEntry, TOO_LATE)
            else:
                order = self._order(plan.placement[0].member, plan.resume_step)
                checked = self._restaged(order, passed)
                if (trial := checked.update) is None:
                    entries += self._drop(UpdateRefusedEntry, checked.problem)
        plan, reverted = self._with_trial(plan, trial, cause)
        made_under = (self._job.plans[generation] for generation in _keeps(plan))
        if any((earlier.trial or earlier.update) != plan.update for earlier in made_under):
            # These gradients come from the samples of a trial that was reverted.
            plan = replace(plan, kept_gradients=None)
        return plan, entries + reverted

    def recall(self, requests: Iterable[UpdateRequested], journaled: Journaled) -> list[Effect]:
        """Restore the previous leader's `everstep update` state.

        An update that was being tried becomes permanent if it has committed a step.
        """
        # The trial is settled first, because an open trial would make the requests fail.
        entries = super().recall((), journaled) + self.record_commit(self._job.commits.newest)
        return entries + [entry for request in requests for entry in self.record_request(request)]


def _keeps(plan: Plan) -> set[int]:
    """Return the numbers of the earlier plans from which `plan` reuses accumulated gradients.

    After a failure, healthy replicas may keep the gradients of the interrupted step.
    """
    return {kept.generation for kept in plan.kept_gradients.kept} if plan.kept_gradients else set()

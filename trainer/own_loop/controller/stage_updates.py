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

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from everstep.elastic.controller.events import Effect
from everstep.elastic.controller.updates import Updates
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.updates import CheckUpdate, Update, UpdateChecked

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


class StageUpdates(Updates[OwnLoopPlan]):
    """The handling of `everstep update` for the training stages of a job on everstep's loop."""

    loop = "everstep"

    def __init__(self, plans: Mapping[int, OwnLoopPlan], staging: Staging) -> None:
        super().__init__(plans, staging.first)
        self._restaged = staging.restaged

    def _updates_in(self, plan: OwnLoopPlan) -> OwnLoopPlan:
        return plan

    def _with_updates(
        self, plan: OwnLoopPlan, update: Update | None, trial: Update | None
    ) -> OwnLoopPlan:
        if update or trial:
            plan = replace(plan, update=update, trial=trial)
        made_under = (self._plans[generation] for generation in _keeps(plan))
        if any((earlier.trial or earlier.update) != update for earlier in made_under):
            # These gradients come from the samples of a trial that was reverted.
            plan = replace(plan, kept_gradients=None)
        return plan

    def restage(
        self, update: Update, plan: OwnLoopPlan, steps: int
    ) -> tuple[Update | None, list[Effect]]:
        """Recompute `update` for the first step of `plan`, in a job of this many `steps`.

        Returns no update if it is refused, or has to wait for another plan.
        """
        if plan.rolls_back or _keeps(plan):
            return None, []
        if plan.resume_step >= steps:
            return None, self.refuse(TOO_LATE)
        order = self._order(plan.placement[0].member, plan.resume_step, plan.left_out)
        checked = self._restaged(order, update)
        return checked.update, self.refuse(checked.problem) if checked.update is None else []


def _keeps(plan: OwnLoopPlan) -> set[int]:
    """Return the numbers of the earlier plans from which `plan` reuses accumulated gradients.

    After a failure, healthy replicas may keep the gradients of the interrupted step.
    """
    return {kept.generation for kept in plan.kept_gradients.kept} if plan.kept_gradients else set()

"""Updates of the training stages of a job on everstep's own loop.

Pure. `elastic.controller.updates` has the course of an update. Here no worker restarts, and the
shape of the job stays. The step from which an update holds is known only once the workers have
paused, so the plan's stages are made then, by a function of the trainer. They describe the whole
run, so a rollback to an earlier step needs nothing undone.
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

TOO_LATE = "the job has no step left for it"


def _refused(order: CheckUpdate, checked: Update) -> UpdateChecked:
    return UpdateChecked(checked.id, problem="this job has no training stages")


@dataclass(frozen=True, slots=True)
class Staging:
    """What the controller needs of the trainer, as it knows nothing of training stages."""

    restaged: Callable[[CheckUpdate, Update], UpdateChecked] = _refused
    """Makes a checked update again, for the step of the order. It is pure and quick."""
    first: Update | None = None
    """The update of an earlier start of the run, with which this one begins."""


NO_STAGING = Staging()


class StageUpdates(Updates):
    """The updates of `job`."""

    def __init__(self, job: Job, staging: Staging) -> None:
        super().__init__(job, staging.first)
        self._restaged = staging.restaged

    def _misfit(self, update: Update, now: float) -> str:
        return TOO_LATE if self._job.step_in_flight() >= self._job.shape.steps - 1 else ""

    def hand_to(self, plan: Plan, cause: str) -> tuple[Plan, list[Effect]]:
        """The plan with its stages, and the end of a trial that `cause` has interrupted."""
        entries = self.record_commit(max(self._job.commits.newest, plan.resume_step - 1))
        trial, passed = None, self._next_trial
        # A doubted step is repeated as it was.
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
        if any((each.trial or each.update) != plan.update for each in made_under):
            # These gradients are of the samples of a trial that was given up.
            plan = replace(plan, kept_gradients=None)
        return plan, entries + reverted

    def recall(self, requests: Iterable[UpdateRequested], journaled: Journaled) -> list[Effect]:
        """Also apply a trial of which the workers have committed a step."""
        # Before the requests, which a trial that is still open would have refused.
        entries = super().recall((), journaled) + self.record_commit(self._job.commits.newest)
        return entries + [entry for each in requests for entry in self.record_request(each)]


def _keeps(plan: Plan) -> set[int]:
    """The generations from which a plan keeps gradients."""
    return {each.generation for each in plan.kept_gradients.kept} if plan.kept_gradients else set()

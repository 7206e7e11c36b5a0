"""The steps of `everstep update`, which changes a job's arguments or code. This module is pure.

Only one update is in progress at a time:

1. A worker checks the update while the job trains.
2. The ranks pause after their step, and the next plan has the update as its `trial`. A failure
   during the pause postpones the trial to another pause.
3. The update is applied once a step is committed under that plan. Every later plan has it as
   `update`, so new leaders and workers know it.
4. If that plan is replaced sooner, for whatever reason, the next plan has the old command again.

So a trial lasts for exactly one plan, and a new leader finds its outcome in the plans.
The ranks delay their first commit by `elastic.protocol.updates.TRIAL_STEPS` steps. The new command
may change the job's batch and sizes (`JobShape`).
"""

from __future__ import annotations

from collections.abc import Mapping, Set

from msgspec.structs import asdict, replace

from everstep.elastic.controller.base.events import Effect, Send
from everstep.elastic.planning.shape.command_shape import command_shape, with_command
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.requests import (
    UpdateAppliedEntry,
    UpdateCheckedEntry,
    UpdateRefusedEntry,
    UpdateRequestedEntry,
    UpdateRevertedEntry,
    UpdateSkippedEntry,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.elastic.protocol.updates import CheckUpdate, Update, UpdateChecked, UpdateRequested


class Updates:
    """The progress of `everstep update` in a job with these `plans`, which began with `shape`."""

    def __init__(self, plans: Mapping[int, Plan], shape: JobShape) -> None:
        self._plans = plans
        self.applied = shape.megatron.update
        """The permanent update, to which a failed trial returns. None is the original command."""
        self._first_shape = command_shape(shape)
        self._shaped_for: Update | None = None
        self._known: set[str] = set()
        self.request: UpdateRequested | None = None
        """The request that is under way, until a plan has it."""
        self._checker: Member | None = None
        self.checked: Update | None = None
        self.paused_for = 0
        """The generation that was announced to try the checked update."""
        self._trial: Plan | None = None
        """The plan that tries an update, until its outcome is known."""
        self._failure: tuple[str, str] | None = None
        """The first error of that trial, and its traceback if there is one."""

    def switch_shape(self, shape: JobShape, trial: Update | None = None) -> JobShape:
        """Return the job's `shape` for the command on `trial`, or else for the applied command."""
        update = trial or self.applied
        if update == self._shaped_for:
            return shape
        self._shaped_for = update
        return with_command(shape, update.shape if update else self._first_shape)

    # The check.

    def record_request(self, request: UpdateRequested) -> list[Effect]:
        """Record a request from `everstep update`. `Draining.advance_update` acts on it."""
        if request.id in self._known:
            return []
        self._known.add(request.id)
        fields = asdict(request)
        if problem := fields.pop("problem"):
            return [UpdateRefusedEntry(id=request.id, reason=problem)]
        del fields["user"]
        asked = UpdateRequestedEntry(**fields)
        if self.request or self._trial:
            reason = "another update is in progress; try again when it has ended"
            return [asked, UpdateRefusedEntry(id=request.id, reason=reason)]
        self.request = request
        return [asked]

    def record_check(self, checked: UpdateChecked) -> list[Effect]:
        """Record the result of a worker's validation of an `everstep update` request."""
        request = self.request
        if request is None or request.id != checked.id or self.checked is not None:
            return []
        if checked.update is None:
            return self.refuse(checked.problem)
        shown = UpdateCheckedEntry(id=request.id, changes=checked.changes)
        if not checked.changes:
            return [
                shown,
                *self._drop(UpdateSkippedEntry, "nothing differs from the running job"),
            ]
        if request.is_dry_run:
            return [shown, *self._drop(UpdateSkippedEntry, "it was a dry run")]
        self.checked = checked.update
        return [shown]

    def begin_check(self, workers: Set[Member], placed: Set[Member]) -> list[Effect]:
        """Have one of the ready `workers` check the request, unless one is at it."""
        assert self.request is not None
        if self._checker in workers or not workers:
            return []
        # The check needs CPU time, so a spare is preferred.
        self._checker = max(workers - placed or workers)
        return [Send(CheckUpdate(self._checker, self.request, self.applied))]

    def refuse(self, reason: str) -> list[Effect]:
        """Refuse the request that is under way."""
        return self._drop(UpdateRefusedEntry, reason)

    def _drop(
        self, outcome: type[UpdateRefusedEntry | UpdateSkippedEntry], reason: str
    ) -> list[Effect]:
        assert self.request is not None
        entry = outcome(id=self.request.id, reason=reason)
        self.request = self._checker = self.checked = None
        return [entry]

    # The trial.

    def record_pause(self, generation: int) -> None:
        """Record that the ranks stop so that plan `generation` can try the checked update."""
        self.paused_for = generation

    def is_on_trial(self, generation: int) -> bool:
        """Return whether plan `generation` runs an `everstep update` that is not yet permanent.

        An update becomes permanent with its first committed step.
        """
        return self._trial is not None and self._trial.generation == generation

    def was_reverted(self, generation: int) -> bool:
        """Return whether plan `generation` tried an `everstep update` that was later reverted.

        The result is also True for a plan so old that it is no longer stored.
        """
        plans = self._plans
        if generation not in plans:
            return generation < min(plans, default=0)
        tried = plans[generation].megatron.trial
        later = [n for n in plans if n > generation]
        following = plans[min(later)].megatron if later else None
        return tried is not None and following is not None and following.update != tried

    def record_failure(self, reason: str, traceback: str = "") -> None:
        """Record the error that stopped the ranks while they tried an `everstep update`."""
        self._failure = self._failure or (reason, traceback)

    def record_commit(self, step: int) -> list[Effect]:
        """Record that `step` is committed.

        A change from `everstep update` becomes permanent with the first step committed under it.
        """
        plan = self._trial
        if plan is None or step < plan.resume_step:
            return []
        self.applied = plan.megatron.trial
        self._trial = None
        self._failure = None
        return [self._applied(plan)]

    def annotate_plan(
        self, plan: Plan, trial: Update | None, cause: str
    ) -> tuple[Plan, list[Effect]]:
        """Return `plan` with the `everstep update` in effect, and with a new one (`trial`) to try.

        If the job was trying another update and committed no step with it, that update is reverted.
        """
        entries: list[Effect] = []
        if self._trial is not None:
            entries.append(self._reverted(self._trial, *(self._failure or (cause, ""))))
        plan = replace(plan, megatron=replace(plan.megatron, update=self.applied, trial=trial))
        self._trial = self._failure = None
        if trial is not None:
            self._trial = plan = replace(plan, reason=f"{plan.reason}; it tries update {trial.id}")
            self.request = self._checker = self.checked = None
        return plan, entries

    # A new leader.

    def recall(self, journaled: Journaled) -> list[Effect]:
        """Restore the previous leader's `everstep update` state.

        Returns the journal entries that the previous leader may not have written.
        """
        plans = list(self._plans.values())
        applied = {entry.id for entry in journaled.of(UpdateAppliedEntry)}
        self._known = applied | {entry.id for entry in journaled.of(UpdateRevertedEntry)}
        self._known |= {entry.id for entry in journaled.of(UpdateRefusedEntry)}
        self._known |= {entry.id for entry in journaled.of(UpdateSkippedEntry)}
        self._known |= {update.id for plan in plans if (update := plan.megatron.trial)}
        entries: list[Effect] = []
        for plan in (it for it in plans[:-1] if it.megatron.trial):
            reason = "the job was interrupted, and then its controller changed"
            is_reverted = self.was_reverted(plan.generation)
            entries.append(self._reverted(plan, reason) if is_reverted else self._applied(plan))
        if plans:
            newest = plans[-1].megatron
            self.applied = newest.update
            self._trial = plans[-1] if newest.trial else None
            if newest.trial and newest.trial.id in applied:
                self.applied = newest.trial
                self._trial = None
        return entries

    def _applied(self, plan: Plan) -> JournalEntry:
        update = plan.megatron.trial
        assert update is not None
        return UpdateAppliedEntry(
            generation=plan.generation, step=plan.resume_step, **update.as_journaled()
        )

    def _reverted(self, plan: Plan, reason: str, traceback: str = "") -> JournalEntry:
        update = plan.megatron.trial
        assert update is not None
        return UpdateRevertedEntry(
            id=update.id,
            generation=plan.generation,
            step=plan.resume_step,
            reason=reason,
            traceback=traceback,
        )

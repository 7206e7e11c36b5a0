"""The steps of `everstep update` that both training loops share. This module is pure.

Only one update is in progress at a time:

1. A worker checks the update while the job trains.
2. The ranks pause after their step, and the next plan has the update as its `trial`. A failure
   during the pause postpones the trial to another pause.
3. The update is applied once a step is committed under that plan. Every later plan has it as
   `update`, so new leaders and workers know it.
4. If that plan is replaced sooner, for whatever reason, the next plan has the old command again.

So a trial lasts for exactly one plan, and a new leader finds its outcome in the plans.
`elastic.controller.megatron.command_updates` has the specifics of Megatron's loop, and
`elastic.controller.own_loop.stage_updates` has those of everstep's loop.
"""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import TYPE_CHECKING

from msgspec.structs import asdict, replace

from everstep.elastic.controller.events import Effect, Send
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
from everstep.elastic.protocol.snapshots import SnapshotPlan
from everstep.elastic.protocol.topology import Member
from everstep.elastic.protocol.updates import CheckUpdate, Update, UpdateChecked, UpdateRequested

if TYPE_CHECKING:
    from everstep.elastic.controller.generations import Job


class Updates(ABC):
    """The logic of `everstep update`, which changes the settings or the code of a running `job`.

    `first` is an update that was applied before the job was last launched, if any.
    """

    def __init__(self, job: Job, first: Update | None) -> None:
        self._job, self._current = job, first
        """The applied update, to which a failed trial returns. None is the original command."""
        self._known: set[str] = set()
        self._request: UpdateRequested | None = None
        """The request that is under way, until a plan has it."""
        self._checker: Member | None = None
        self._checked: Update | None = None
        self._paused_in = 0
        """The generation that was announced for the checked update."""
        self._trial: Plan | None = None
        """The plan that tries an update, until its outcome is known."""
        self._failure: tuple[str, str] | None = None
        """The first error of that trial, and its traceback if there is one."""

    @abstractmethod
    def _validation_error(self, update: Update, now: float) -> str:
        """Return why the job cannot apply this `everstep update` now, or "" if it can."""

    @abstractmethod
    def hand_to(self, plan: Plan, cause: str) -> tuple[Plan, list[Effect]]:
        """Return `plan` with the training command or the schedule of settings that it must use.

        If the job was trying a change from `everstep update` and was interrupted before it
        committed a step, the change is reverted. `cause` describes the interruption.
        """

    # The check.

    def record_request(self, request: UpdateRequested) -> list[Effect]:
        """Record a request from `everstep update`. `advance` acts on it."""
        if request.id in self._known:
            return []
        self._known.add(request.id)
        asked = UpdateRequestedEntry(**asdict(request))
        if self._request or self._trial:
            reason = "another update is in progress; try again when it has ended"
            return [asked, UpdateRefusedEntry(id=request.id, reason=reason)]
        self._request = request
        return [asked]

    def record_check(self, checked: UpdateChecked) -> list[Effect]:
        """Record the result of a worker's validation of an `everstep update` request."""
        request = self._request
        if request is None or request.id != checked.id or self._checked is not None:
            return []
        if checked.update is None:
            return self._drop(UpdateRefusedEntry, checked.problem)
        shown = UpdateCheckedEntry(id=request.id, changes=checked.changes, diff=checked.diff)
        if not checked.changes:
            return [
                shown,
                *self._drop(UpdateSkippedEntry, "nothing differs from the running job"),
            ]
        if request.is_dry_run:
            return [shown, *self._drop(UpdateSkippedEntry, "it was a dry run")]
        self._checked = checked.update
        return [shown]

    def advance(self, now: float) -> list[Effect]:
        """Take the next step in applying a requested `everstep update`.

        First a worker validates the update while training continues. Then the ranks are paused so
        that they can try it.
        """
        job, request = self._job, self._request
        if request is None:
            return []
        if job.ending is not None:
            return self._drop(UpdateRefusedEntry, "the job is ending")
        if self._checked is not None:
            if problem := self._validation_error(self._checked, now):
                return self._drop(UpdateRefusedEntry, problem)
            self._paused_in = job.generation + 1
            return job.announce(f"update {request.id} is ready for its trial", False, now)
        workers = set(job.members.workers().values())
        if self._checker in workers or not workers:
            return []
        # The check needs CPU time, so a spare is preferred.
        self._checker = max(workers - job.placed or workers)
        return [Send(self._order(self._checker, job.step_in_flight() + 1))]

    def _order(self, member: Member, step: int) -> CheckUpdate:
        assert self._request is not None
        plan, left_out = self._job.plan, self._job.pending_reruns.left_out
        has_deferred = plan is not None and plan.first_sample is not None
        return CheckUpdate(member, self._request, self._current, step, left_out, has_deferred)

    def _drop(
        self, outcome: type[UpdateRefusedEntry | UpdateSkippedEntry], reason: str
    ) -> list[Effect]:
        assert self._request is not None
        entry = outcome(id=self._request.id, reason=reason)
        self._request = self._checker = self._checked = None
        return [entry]

    # The trial.

    def is_on_trial(self, generation: int) -> bool:
        """Return whether plan `generation` runs an `everstep update` that is not yet permanent.

        An update becomes permanent with its first committed step.
        """
        return self._trial is not None and self._trial.generation == generation

    def was_reverted(self, generation: int) -> bool:
        """Return whether plan `generation` tried an `everstep update` that was later reverted.

        The result is also True for a plan so old that it is no longer stored.
        """
        plans = self._job.plans
        if generation not in plans:
            return generation < min(plans, default=0)
        tried, later = _trial_of(plans[generation]), [n for n in plans if n > generation]
        following = _commands(plans[min(later)]) if later else None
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
        self._current, self._trial, self._failure = _trial_of(plan), None, None
        return [_applied(plan)]

    def _with_trial(
        self, plan: Plan, trial: Update | None, cause: str
    ) -> tuple[Plan, list[Effect]]:
        """Return `plan` with the `everstep update` in effect, and with a new one (`trial`) to try.

        If the job was trying another update and committed no step with it, that update is reverted.
        """
        entries: list[Effect] = []
        if self._trial is not None:
            entries.append(_reverted(self._trial, *(self._failure or (cause, ""))))
        commands = {"update": self._current, "trial": trial}
        if plan.snapshots is not None:
            plan = replace(plan, snapshots=replace(plan.snapshots, **commands))
        elif self._current or trial:
            plan = replace(plan, **commands)
        self._trial = self._failure = None
        if trial is not None:
            self._trial = plan = replace(plan, reason=f"{plan.reason}; it tries update {trial.id}")
            self._request = self._checker = self._checked = None
        return plan, entries

    @property
    def _next_trial(self) -> Update | None:
        """The validated change from `everstep update` that the job should try next, if any.

        A change is tried only if the ranks were paused for it, and not if a failure stopped them.
        After a failure, the training state may have no backup until the next step is committed.
        """
        job = self._job
        is_clean = self._paused_in == job.generation and job.ending is None
        return self._checked if is_clean else None

    # A new leader.

    def recall(self, requests: Iterable[UpdateRequested], journaled: Journaled) -> list[Effect]:
        """Restore the previous leader's `everstep update` state.

        Returns the journal entries that the previous leader may not have written.
        """
        plans = list(self._job.plans.values())
        applied = {entry.id for entry in journaled.of(UpdateAppliedEntry)}
        self._known = applied | {entry.id for entry in journaled.of(UpdateRevertedEntry)}
        self._known |= {entry.id for entry in journaled.of(UpdateRefusedEntry)}
        self._known |= {entry.id for entry in journaled.of(UpdateSkippedEntry)}
        self._known |= {update.id for plan in plans if (update := _trial_of(plan))}
        entries: list[Effect] = []
        for plan in filter(_trial_of, plans[:-1]):
            reason = "the job was interrupted, and then its controller changed"
            is_reverted = self.was_reverted(plan.generation)
            entries.append(_reverted(plan, reason) if is_reverted else _applied(plan))
        if plans:
            newest = _commands(plans[-1])
            self._current, self._trial = newest.update, plans[-1] if newest.trial else None
            if newest.trial and newest.trial.id in applied:
                self._current, self._trial = newest.trial, None
        return entries + [entry for request in requests for entry in self.record_request(request)]


def _commands(plan: Plan) -> Plan | SnapshotPlan:
    """Return the object in which `plan` stores the changes from `everstep update`.

    That is `plan.snapshots` on Megatron's loop, and the plan itself on everstep's loop.
    """
    return plan.snapshots or plan


def _trial_of(plan: Plan) -> Update | None:
    return _commands(plan).trial


def _applied(plan: Plan) -> JournalEntry:
    update = _trial_of(plan)
    assert update is not None
    return UpdateAppliedEntry(
        id=update.id,
        generation=plan.generation,
        step=plan.resume_step,
        loop=_loop(plan),
        settings=json.loads(update.settings),
    )


def _reverted(plan: Plan, reason: str, traceback: str = "") -> JournalEntry:
    update = _trial_of(plan)
    assert update is not None
    return UpdateRevertedEntry(
        id=update.id,
        generation=plan.generation,
        step=plan.resume_step,
        loop=_loop(plan),
        reason=reason,
        traceback=traceback,
    )


def _loop(plan: Plan) -> str:
    return "megatron" if plan.snapshots else "everstep"

"""Gathers what `step_end` needs to decide, and then saves, pauses, exits or trains on."""

from __future__ import annotations

from typing import NoReturn

from everstep.health.heartbeat import Activity
from everstep.trainer.base import sigterm
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.errors import Paused
from everstep.trainer.features.hangs.watch import RankMonitor
from everstep.trainer.features.steps.loop import TrainingLoop
from everstep.trainer.rank.committer import Committer
from everstep.trainer.rank.recovery_check import RecoveryCheck
from everstep.trainer.votes.step_end import (
    EXIT,
    ORDERS,
    Conditions,
    StepEnd,
    Then,
    decide_step_end,
)


class BetweenSteps:
    """What all ranks do together when a step ends."""

    def __init__(
        self,
        assignment: RankContext,
        watch: RankMonitor,
        loop: TrainingLoop,
        committer: Committer,
        check: RecoveryCheck,
    ) -> None:
        self._assignment = assignment
        self._watch = watch
        self._loop = loop
        self._committer = committer
        self._schedule = committer.schedule
        self._saves = committer.saves
        self._check = check

    def end_step(self, step: int, is_last: bool) -> Then:
        """Obey the previous vote, and return what follows. A pause raises `Paused`.

        If training continues, this starts the next vote and any snapshot. After an urgent request,
        that vote's orders may not be able to wait for another step, and get a second round.
        """
        has_vote_to_obey = True
        while has_vote_to_obey:
            end = self._decide(step, is_last)
            if end.then is Then.EXIT:
                sigterm.follows_last_save.set()
            self._saves.step_ends(step, end)
            if end.then is Then.PAUSE:
                self._pause(end)
            if end.then in (Then.EXIT, Then.FINISH):
                self._committer.numerics.before_loop_ends()
                self._watch.show(Activity.SAVING)
                return end.then
            self._saves.finalize_if_written()
            has_vote_to_obey = self._vote_and_take_snapshot(step)
        if self._check.awaits_second_step:
            self._committer.commit_pending()
        self._schedule.take_local_copy()
        return Then.TRAIN

    def _decide(self, step: int, is_last: bool) -> StepEnd:
        """Count the pending vote, gather the other conditions, and return what follows from them.

        Before a pause, this commits the pending snapshot, because the pause depends on how it ends.
        """
        committer = self._committer
        schedule = self._schedule
        self._watch.show(Activity.VOTE)
        self._saves.heed_exit_signal()
        agreed = committer.count_vote()
        is_saved = committer.saver.newest == step
        committer.audit.step_ends(step, committer.state, agreed, is_saved=is_saved)
        wants_snapshots = schedule.is_on or self._saves.postpones_early_save
        if wants_snapshots and schedule.has_begun and not is_last:
            self._saves.save_early_if_wanted(step)
        conditions = Conditions(
            agreed=agreed,
            is_last=is_last,
            can_save=self._assignment.config.checkpoint.is_on,
            has_begun_save=committer.saver.newest >= step,
            takes_snapshots=schedule.is_on,
            doubts_snapshots=self._check.doubts_snapshots,
            may_repeat_step=self._check.may_repeat_last_step,
        )
        end = decide_step_end(conditions)
        if not end.told_to_stop:
            return end
        # Two conditions take votes to settle, and matter only to ranks that are about to stop.
        if self._saves.awaits_own_files(step):
            conditions = conditions._replace(awaits_own_files=True)
        elif end.then is Then.PAUSE:
            # Either may turn snapshots off, and the pause then needs a checkpoint.
            committer.commit_pending()
            schedule.use_freed_memory()
        return decide_step_end(conditions._replace(takes_snapshots=schedule.is_on))

    def _pause(self, end: StepEnd) -> NoReturn:
        """Leave the newest step to the next plan, and then leave the script."""
        if end.secures_save:
            self._saves.secure_last()
        with self._watch.during(Activity.SAVING):
            self._loop.finish_saving()
        self._saves.finalize_if_written()
        self._schedule.take()
        if end.commits_snapshot:
            self._committer.commit_pending()
        else:
            self._committer.complete_snapshot()
        self._committer.leave(pauses=True)
        raise Paused

    def _vote_and_take_snapshot(self, step: int) -> bool:
        """Start both in the background, and return whether the vote must be obeyed at once.

        The ballot comes first, because a snapshot that is due may have to await the vote.
        """
        committer = self._committer
        schedule = self._schedule
        if schedule.is_spaced and self._assignment.rank == 0:
            committer.reports.report_trained()
        if (
            # The plan after a pause may repeat the last step to check itself.
            committer.wants_pause
            or self._saves.needs_snapshot(step)
            or committer.numerics.needs_snapshot(step)
        ):
            schedule.ask()
        vote = committer.cast_ballot(ends_step=True)
        is_urgent = schedule.take_if_due(vote)
        if is_urgent and not schedule.is_on:
            # Only a checkpoint can keep this step, and there may be no time for another.
            has_orders = bool(vote.result().flags & ORDERS)
            return self._saves.must_obey_at_once(step, has_orders=has_orders)
        if is_urgent or self._has_unreported_save(step):
            committer.commit_now()
            # That has used up the vote which says whether to pause or exit after the next step.
            vote = committer.cast_ballot()
        if is_urgent and EXIT in vote.result().flags:
            return self._saves.save_after_sigterm(step, has_snapshot=schedule.newest >= step)
        return False

    def _has_unreported_save(self, step: int) -> bool:
        """Return whether `step` is on disk, although a recovery could go back a whole interval.

        An asynchronous save leaves its snapshot the time to be committed in the background.
        """
        is_saved = self._committer.saver.newest_non_persistent == step and not self._loop.is_saving
        return is_saved and self._schedule.is_spaced_by_choice

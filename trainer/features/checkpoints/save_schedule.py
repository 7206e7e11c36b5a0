"""Sees each checkpoint through, from the request for it to its report.

Besides the script's own saves, the ranks make *extra* ones: on request, before they stop, in place
of one that a failure has cut short, and to see what unknown saving code adds. `saves` has the
storage side of each, and `save_watch` knows whether an extra one would lack files of the script.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, Protocol

from everstep.elastic.protocol.messages import SaveRequested, SnapshotRequested
from everstep.elastic.run_files.output import say
from everstep.elastic.worker.link import Received
from everstep.health.heartbeat import Activity
from everstep.trainer.base import sigterm
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.exit_signal import exit_signal
from everstep.trainer.features.checkpoints.save_watch import SaveWatch
from everstep.trainer.features.checkpoints.saves import RankSaver
from everstep.trainer.features.hangs.watch import RankMonitor
from everstep.trainer.features.steps.loop import TrainingLoop
from everstep.trainer.features.steps.step_reports import StepReports
from everstep.trainer.votes.step_end import EXIT, SAVE, StepEnd
from everstep.trainer.votes.votes import Votes

UNSAVED: Final = "unsaved iterations"
"""The key of `RankSaver.unsaved` among a snapshot's values."""
BEING_SAVED: Final = "step being saved"
"""The key of the step whose asynchronous save was under way when a snapshot was taken."""
NO_STATE: Final = "no state"


class Steps(Protocol):
    """What the saves need from the rank's steps. All ranks must call its methods together."""

    votes: Votes
    votes_cast: int
    done: int
    has_loop_ended: bool

    @property
    def awaits_first_update(self) -> bool:
        """Whether this rank's optimizer has yet to create its state."""

    def confirm_before_save(self, step: int) -> None:
        """Wait until all ranks have found the state fit to be saved."""

    def exchange_metrics(self, name: str) -> None:
        """Wait for the losses of all steps that are done, in a vote called `name`."""

    def commit_now(self) -> None:
        """Wait until all ranks have a snapshot of the newest step."""

    def report(self, committed: int, *, is_saved: bool = False) -> None:
        """Report the steps up to `committed` as final."""


class SaveSchedule:
    """When a rank saves under one plan. All ranks must make the same calls, except `receive`."""

    def __init__(
        self,
        assignment: RankContext,
        watch: RankMonitor,
        loop: TrainingLoop,
        saver: RankSaver,
        files: SaveWatch,
        reports: StepReports,
        steps: Steps,
    ) -> None:
        self._assignment = assignment
        self._watch = watch
        self._loop = loop
        self._saver = saver
        self._files = files
        self._reports = reports
        self._steps = steps
        # The link's thread sets these two.
        self.request = assignment.save_request
        self._is_node_leaving = False
        self._attempted: SaveRequested | None = None
        """The request that this rank had when its latest save began."""
        self._owes_checkpoint = False
        """Whether a save was unfinished when the loaded snapshot was taken."""
        self._being_saved: int | None = None
        """The step of that save, if it was asynchronous."""
        self._is_extra = False
        """Whether the save that is running is an extra one."""
        self._is_retrying = False
        self._has_awaited_files = False
        self._has_declined = False
        self.postpones_early_save = False

    # Requests.

    def receive(self, message: Received) -> None:
        """Note a request to save, or that the node leaves. Any thread may call this."""
        if isinstance(message, SaveRequested):
            self.request = message
        elif isinstance(message, SnapshotRequested):
            self._is_node_leaving |= message.is_urgent or message.is_node_leaving
        if self._is_node_leaving or (isinstance(message, SaveRequested) and message.last):
            exit_signal.is_dealt_with.set()

    def heed_exit_signal(self) -> None:
        """Vote to save and exit from now on, if this rank has got Megatron's --exit-signal."""
        if exit_signal.asks_to_exit():
            generation = self._assignment.plan.generation
            self.request = SaveRequested(generation, self._steps.done, "a signal", last=True)

    def ballot(self) -> list[str]:
        """Return this rank's order to save or exit, if it has a request that is still open."""
        request = self.request
        if request is None or request.generation != self._assignment.plan.generation:
            return []
        if request.last:
            return [EXIT]
        # The controller may never have heard that the latest save was lost.
        tries_again = request.is_on_demand and request != self._attempted
        if self._saver.newest <= request.after or (tries_again and self._saver.is_newest_lost):
            return [SAVE]
        return []

    # Snapshots.

    def needs_snapshot(self, step: int) -> bool:
        """Return whether a save calls for a snapshot of `step`."""
        request = self.request
        return (
            # A recovery would rather load a checkpoint than an older snapshot, which takes longer.
            self._saver.newest == step
            # A recovery must not go back behind a non-persistent checkpoint.
            or self._saver.newest_non_persistent == step
            # The agents write the snapshot if the last checkpoint takes too long.
            or (request is not None and request.last)
        )

    @property
    def is_unfinished(self) -> bool:
        """Whether ranks that load a snapshot of this moment may have to make up for a save."""
        return self._owes_checkpoint or self._is_retrying or bool(self._saver.unfinalized)

    def add_to(self, values: dict[str, Any]) -> None:
        """Put what `take_over` needs among a snapshot's values."""
        saver = self._saver
        if saver.unsaved:
            values[UNSAVED] = sorted(saver.unsaved)
        if saver.unfinalized and not (self._owes_checkpoint or self._is_retrying):
            values[BEING_SAVED] = saver.unfinalized[-1]

    def take_over(self, values: dict[str, Any], *, was_unfinished: bool) -> None:
        """Continue the saves of the ranks that took the loaded snapshot."""
        self._owes_checkpoint = was_unfinished
        self._being_saved = values.get(BEING_SAVED)
        self._saver.unsaved = set(values.get(UNSAVED, ()))

    # Any save.

    @contextmanager
    def saving(self, step: int) -> Iterator[None]:
        """Treat the `with` block as the save of `step`, which has its own hang timeouts."""
        clock = self._assignment.spec.clock
        began = clock.now()
        with sigterm.postponed(), self._watch.during(Activity.SAVING):
            self._steps.confirm_before_save(step)
            if not self._is_extra and self._saver.is_redirected():
                with self._saver.unmanaged():
                    yield
                return
            self._attempted = self.request
            try:
                self._saver.begin(step, is_extra=self._is_extra)
                with self._files.saving(step + 1, is_extra=self._is_extra):
                    yield
            except BaseException as error:
                self._saver.abandon(step)
                self._saver.report_error(error)
                raise
        seconds = clock.now() - began
        self._saver.blocked_seconds[step] = seconds
        self._reports.add_save(seconds)
        if self._steps.has_loop_ended:
            self.secure_last()
            self._files.finish()

    # Extra saves.

    def save_if_owed(self) -> None:
        """Make up for a save that a failure has cut short, or save because the plan begins so."""
        # An asynchronous save may have ended after the snapshot, and must not be overwritten.
        step = self._steps.done if self._being_saved is None else self._being_saved
        is_owed = self._owes_checkpoint and not self._saver.exists(step)
        self._owes_checkpoint = False
        if is_owed or self._assignment.megatron.saves_first:
            self._save_extra()

    def save_early_if_wanted(self, step: int) -> None:
        """Watch one save before the first snapshot, if the saving code may add anything."""
        if not (self._files.wants_early_save or self.postpones_early_save):
            return
        self.postpones_early_save = not self._is_loadable()
        if (
            not self.postpones_early_save
            and self._files.unwatched_code
            and self._saver.is_vacant(step)
            and self._may_save_extra()
            and self._files.claim_early_save()
        ):
            if self._assignment.rank == 0:
                say(
                    f"Saving iteration {step + 1} to learn whether snapshots hold all that a "
                    f"checkpoint does, because {self._files.unwatched_code}."
                )
            with self._saver.trying(step):
                self._save_extra()
            # The failure of this save is not reported, so it answers no user.
            self._attempted = None
        self._files.early_save_ends()

    def awaits_own_files(self, step: int) -> bool:
        """Return True once if the rest of the loop's body may still write files for its save."""
        is_saved = step in (self._saver.newest, self._saver.newest_non_persistent)
        if self._has_awaited_files or not is_saved or self._may_save_extra():
            return False
        self._has_awaited_files = True
        return True

    def step_ends(self, step: int, end: StepEnd) -> None:
        """Save `step` and stop watching its files, as far as `end` says so."""
        if end.saves:
            self._save_extra()
        if end.told_to_stop:
            self._files.loop_is_ended(step + 1)
            if step in self._saver.unfinalized or step == self._saver.newest_non_persistent:
                self._files.warn_of_missing_files(step + 1)
        if end.judges_own_files:
            self._files.finish()

    def must_obey_at_once(self, step: int, *, has_orders: bool) -> bool:
        """Return whether an urgent vote's orders get a checkpoint of a step without a snapshot."""
        # This may cast votes, which also judge the script's files, whether or not there are orders.
        is_unsaved = self._saver.newest < step and self._files.allows_extra_save()
        return has_orders and (is_unsaved or self._must_save())

    def save_after_sigterm(self, step: int, *, has_snapshot: bool) -> bool:
        """Let the snapshot reach the disk first, and return whether to save and exit now.

        A script's own handler may exit at once, or only ask its loop to. So it is called after the
        save, and gets one more step if all ranks have one. SIGTERM would have ended the others.
        """
        saver = self._saver
        sigterm.follows_last_save.set()
        if has_snapshot and saver.newest < step:
            saver.wait_for_snapshot(step)
        ballot = [SAVE if sigterm.awaits_delivery() else EXIT]
        wishes = self._steps.votes.cast("handlers of SIGTERM", ballot).result().flags
        if SAVE not in wishes:
            return True
        if saver.newest < step:
            self._save_extra()
        if not saver.has_failed(step) and saver.unfinalized:
            self.finalize()
            saver.wait_for_reports()
        self._steps.exchange_metrics("saved for SIGTERM")
        if EXIT in wishes:
            return True
        sigterm.deliver()
        return False

    def _save_extra(self) -> None:
        """Save and keep a checkpoint, as far as the script's own files allow that."""
        if not (self._is_loadable() and self._may_save_extra()):
            return
        self._save()
        step = self._steps.done
        if self._may_save_extra():
            self._files.warn_of_missing_files(step + 1)
        else:
            self._saver.take_back(step, "the script has not saved its own files with it")

    def _is_loadable(self) -> bool:
        """Return whether Megatron could load a save of this moment. It needs Adam's moments."""
        ballot = [NO_STATE] if self._steps.awaits_first_update else []
        if NO_STATE not in self._steps.votes.cast("optimizer state", ballot).result().flags:
            return True
        if self._assignment.rank == 0 and not self._has_declined:
            say("No checkpoint is saved before the first update, as Megatron could not load it.")
        self._has_declined = True
        return False

    def _may_save_extra(self) -> bool:
        return self._files.allows_extra_save() or self._must_save()

    def _must_save(self) -> bool:
        """Return whether Megatron's signal handler would save now, on any rank."""
        request = self.request
        is_stopped = request is not None and request.last and request.outcome == "interrupted"
        must_save = sigterm.saves_at_stop.is_set() and (is_stopped or self._is_node_leaving)
        vote = self._steps.votes.cast("save at a stop", [SAVE] if must_save else [])
        return SAVE in vote.result().flags

    def _save(self) -> None:
        self._is_extra = True
        try:
            self._loop.save()
        finally:
            self._is_extra = False

    # The end of a save.

    def secure_last(self) -> None:
        """Wait for a save that no later one can make up for, and retry it if it has failed."""
        step = self._steps.done
        if self._is_retrying or not self._saver.has_failed(step):
            return
        self._is_retrying = True
        if self._saver.unfinalized:
            self.finalize()
        # The agents can write this step's snapshot if the ranks give up, or are stopped.
        self._steps.commit_now()
        self._saver.retry(step, self._save)
        self._is_retrying = False

    def finalize(self) -> None:
        """Tell the controller that the pending saves have finished, and so commit their steps."""
        newest = self._saver.unfinalized[-1]
        self._steps.exchange_metrics(f"checkpoint {newest} after vote {self._steps.votes_cast}")
        self._steps.report(newest, is_saved=True)
        self._saver.report_finalized()

    def finalize_if_written(self) -> None:
        """Report the pending saves, unless one is still being written."""
        if self._saver.unfinalized and not self._loop.is_saving:
            self.finalize()

    def finish_before_rerun(self) -> None:
        """Complete an asynchronous save, which the restart of the ranks would cut short."""
        with self._watch.during(Activity.SAVING):
            if self._loop.is_saving:
                self._loop.finish_saving()
            if self._saver.unfinalized:
                self._steps.report(self._saver.unfinalized[-1], is_saved=True)
                self._saver.report_finalized()
                self._saver.wait_for_reports()

    def script_ended(self) -> None:
        """Report the remaining steps, and the saves that are complete."""
        saver = self._saver
        if saver.unfinalized and self._loop.is_saving:
            # The script has left an asynchronous save unfinished.
            saver.unfinalized.clear()
        step = self._steps.done
        self._steps.report(step, is_saved=step in saver.unfinalized)
        if saver.unfinalized:
            self.finalize()

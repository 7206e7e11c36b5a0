"""A rank's checkpoint saves: which are pending, which have failed, and the retries of the last one.

While the job trains, a failed save is only reported, and the controller requests another one later.
That one then replaces it (`save_record`).
"""

from __future__ import annotations

import math
import os
import sys
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.checkpoint.last_load import newest_non_persistent
from everstep.elastic.checkpoint.megatron_tracker import folder_of
from everstep.elastic.checkpoint.paths import is_in_bucket
from everstep.elastic.checkpoint.skipped import NON_PERSISTENT, SKIPPED, set_aside
from everstep.elastic.controller.base.errors import ENDS_RANK
from everstep.elastic.linux.file_systems import refresh_names
from everstep.elastic.protocol.messages import Finalized, SaveFailed
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.run_files.output import say
from everstep.elastic.run_files.redaction import redacted
from everstep.elastic.snapshots import files
from everstep.elastic.worker.link import AgentLink
from everstep.health.formatting import duration
from everstep.health.heartbeat import Activity
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.errors import OWN_EXITS, is_lost_peer
from everstep.trainer.base.interruption import in_background
from everstep.trainer.config.megatron import is_same_folder
from everstep.trainer.features.checkpoints.checkpointing.retention import MostRecent
from everstep.trainer.features.checkpoints.checkpointing.save_errors import SaveErrors
from everstep.trainer.features.checkpoints.checkpointing.save_queue import SaveQueue
from everstep.trainer.features.checkpoints.checkpointing.saver_watch import Patience
from everstep.trainer.features.checkpoints.checkpointing.savers import Savers
from everstep.trainer.features.checkpoints.repeats import Repeats
from everstep.trainer.features.checkpoints.save_files.kept_checkpoints import (
    KeptCheckpoints,
    remove_repeated_non_persistent,
)
from everstep.trainer.features.checkpoints.save_files.save_folder import (
    LOST,
    SAVED,
    UNTRACKED,
    SaveFolder,
)
from everstep.trainer.features.checkpoints.save_files.save_writer import SaveWriter
from everstep.trainer.features.hangs.watch import RankMonitor
from everstep.trainer.hooks import hooks, library
from everstep.trainer.votes.votes import Votes

# The time between two attempts at a last save, which doubles.
FIRST_PAUSE_SECONDS = 1.0
LONGEST_PAUSE_SECONDS = 60.0

TIDYING_SECONDS: Final = 30.0
"""How long rank 0 waits for storage to measure a checkpoint, or to remove older snapshots."""
POLL_SECONDS: Final = 0.2
MAX_REASON_CHARACTERS: Final = 500
LATE: Final = "late"
CLEARED: Final = "cleared"


class RankSaver:
    """The saves of this process. Every rank must make the same calls, and gets the same results."""

    def __init__(
        self,
        assignment: RankContext,
        link: AgentLink,
        watch: RankMonitor,
        votes: Votes,
        retained: int | None = None,
    ) -> None:
        self._assignment = assignment
        self._link = link
        self._watch = watch
        self._votes = votes
        self.newest = assignment.plan.checkpoint.step if assignment.plan.checkpoint else -1
        """The newest step for which a save was started."""
        self.newest_non_persistent = -1
        """The same for non-persistent saves, of which the controller does not hear."""
        self.is_newest_lost = False
        """Whether the save of `newest` has failed, or was moved aside."""
        self.unfinalized: list[int] = []
        """The steps whose saves have neither failed nor been reported as complete."""
        self.unsaved: set[int] = set()
        """The iterations of the script's saves that are neither complete nor replaced."""
        self.blocked_seconds: dict[int, float] = {}
        """The time for which each of these saves has blocked training."""
        self.on_cut_short: Callable[[], None] = lambda: None
        """Runs on all ranks when any part of a save has failed or is left out."""
        self._failed: int | None = None
        self._outcome = LOST
        """What the save of the step `_failed` has left."""
        self._deadline: float | None = None
        self._writer = SaveWriter(assignment.config.checkpoint.location)
        self._repeats = Repeats(self._writer)
        self._folder = SaveFolder(self._writer.save, self._writer.check)
        loaded = assignment.plan.resume_step if assignment.plan.checkpoint else 0
        self._kept = KeptCheckpoints(self._writer.save, loaded, self._writer.check)
        self._has_retention = False
        """Whether Megatron has shown that it deletes older checkpoints."""
        self._retain_interval: int | None = None
        self.spike_since: Callable[[], int | None] = lambda: None
        """Returns the first step of a loss spike that is not over, if there is one."""
        self.doubtful_since: Callable[[], int | None] = lambda: None
        """Returns the first step that a GPU is proven to have computed wrongly, if it is recent."""
        self._retained = retained
        self._reporting = ThreadPoolExecutor(1, "checkpoint-reports")
        tidy = self._non_persistent_begins
        self._may_repeat_save = assignment.megatron.restore is not None
        self._usual_folder: str | None = None
        self._errors = errors = SaveErrors(
            self._agree,
            self._record_failure,
            self._writing,
            tidy,
            self._displaced,
            is_saved=self._adopt,
            writer=self._writer,
        )
        self.unmanaged = errors.unmanaged
        hooks.attach(errors)
        savers = Savers(self._patience)
        hooks.attach(MostRecent(self._is_in_spike, self._most_recent), SaveQueue(), savers)

    def training_begins(self) -> None:
        """Note how the script spells --save, so that no regular save has to ask storage."""
        self._usual_folder = _flag("save")

    def is_redirected(self) -> bool:
        """Return whether the script has pointed --save elsewhere, as for its best model.

        The run cannot resume from such a checkpoint, so it stands in for none of its own.
        """
        folder = _flag("save")
        usual = self._usual_folder
        return bool(usual and folder != usual and not is_same_folder(folder, usual))

    def begin(self, step: int, *, is_extra: bool = False) -> None:
        """Record that a save of `step` begins. It `is_extra` if the script has not asked for it."""
        self.newest = step
        self.is_newest_lost = False
        self._failed = None
        self.unfinalized.append(step)
        iteration = step + 1
        interval = _flag("save_interval")
        if not is_extra or (interval and iteration % interval == 0):
            self.unsaved.add(iteration)
        self._take_over()
        is_repeat = False
        if self._assignment.rank == 0:
            if not self._kept.is_busy(iteration):
                was_interrupted = self._kept.was_interrupted(iteration)
                is_repeat = self._repeats.save_begins(iteration, was_interrupted=was_interrupted)
            self._folder.save_begins(step)
            self._kept.save_begins(iteration, self.unsaved, is_extra=iteration not in self.unsaved)
        if folder := self._idle_non_persistent_folder():
            self._kept.remove_partial_non_persistent(folder, None)
        self._wait_for_folder(self._repeats, iteration, is_cleared=is_repeat)

    def abandon(self, step: int) -> None:
        """Never report the save of `step`, which was interrupted. A rank may call this alone."""
        self.unfinalized = [other for other in self.unfinalized if other != step]

    def report_error(self, error: BaseException) -> None:
        """Tell the controller that the `error` with which this rank ends has come from a save."""
        if isinstance(error, Exception) and not (
            is_lost_peer(error) or isinstance(error, OWN_EXITS)
        ):
            checkpoint = CheckpointId(self.newest, self._assignment.plan.generation)
            reason = f"{ENDS_RANK}{type(error).__name__}"
            self._link.send(SaveFailed(checkpoint, self._assignment.spec.member, reason))

    @contextmanager
    def _writing(self) -> Iterator[None]:
        try:
            with self._watch.during(Activity.SAVING):
                yield
        except BaseException as error:
            self.report_error(error)
            raise

    def wait_for_snapshot(self, step: int) -> None:
        """Leave storage to the agents while they write `step`, for up to half the grace period."""
        assignment = self._assignment
        settings = assignment.config.checkpoint
        clock = assignment.spec.clock
        folder = SnapshotId(assignment.plan.generation, step).folder_in(settings.location)
        deadline = clock.now() + settings.grace_seconds / 2
        with self._watch.during(Activity.SAVING):
            while assignment.rank == 0 and clock.now() < deadline:
                refresh_names(Path(folder).parent)
                with suppress(OSError):
                    if files.shard_files(folder):
                        break
                self._watch.interruption.wait(seconds=POLL_SECONDS)
                self._watch.interruption.check()
            self._agree(())

    def exists(self, step: int) -> bool:
        """Return whether an earlier plan has completed the checkpoint of `step`."""
        with self._watch.during(Activity.SAVING):
            is_there = self._assignment.rank == 0 and self._kept.is_newest_and_complete(step + 1)
            return bool(self._agree([SAVED] if is_there else []))

    def is_vacant(self, step: int) -> bool:
        """Return whether a save of `step` would replace nothing, such as a converted model."""
        with self._watch.during(Activity.SAVING):
            folder = folder_of(self._assignment.config.checkpoint.location, step + 1)
            is_taken = self._assignment.rank == 0 and _may_exist(folder)
            return not self._agree([SAVED] if is_taken else [])

    @contextmanager
    def trying(self, step: int) -> Iterator[None]:
        """Survive any error of the save in the `with` block, and wait for it, but never retry it.

        A fork's save may need what only later iterations have, such as a validation loss.
        """
        self._errors.is_trial = True
        yield
        self.has_failed(step)
        self._errors.is_trial = False

    def take_back(self, step: int, reason: str) -> None:
        """Move the checkpoint of `step` aside, so that the tracker names the one before it."""
        if self.has_failed(step):
            return
        assignment = self._assignment
        with self._watch.during(Activity.SAVING):
            # A script's own retention may have left the job no other checkpoint to resume from.
            is_only = assignment.rank == 0 and self._kept.has_replaced_all(step + 1)
            if self._agree([LOST] if is_only else []):
                self._say(f"WARNING: Iteration {step + 1} is the only checkpoint, but {reason}.")
                return
            self.unfinalized.remove(step)
            self.is_newest_lost = True
            if assignment.rank == 0:
                moved_to = ""
                try:
                    self._writer.check()
                    moved = set_aside(assignment.config.checkpoint.location, step)
                    moved_to = str(moved[0]) if moved else ""
                    result = f"It was moved to {SKIPPED}."
                except OSError as error:
                    result = f"Remove it yourself, since it could not be moved: {error}"
                checkpoint = CheckpointId(step, assignment.plan.generation)
                self._link.send(SaveFailed(checkpoint, assignment.spec.member, reason, moved_to))
                self._say(f"WARNING: Iteration {step + 1} was saved, but {reason}. {result}")
            self._agree(())

    def has_failed(self, step: int) -> bool:
        """Wait for asynchronous saves, and return whether the latest save of `step` failed."""
        if library.current().is_saving():
            with self._watch.during(Activity.SAVING):
                library.current().wait_for_saves()
        return self._failed == step

    def retry(self, step: int, save: Callable[[], None]) -> None:
        """Repeat a failed save until it succeeds, for at most checkpoint.timeout_seconds."""
        clock = self._assignment.spec.clock
        pause = FIRST_PAUSE_SECONDS
        seconds = self._assignment.config.checkpoint.timeout_seconds
        self._deadline = self._deadline or clock.now() + seconds
        while self.has_failed(step):
            left = self._deadline - clock.now()
            if self._agree([LATE] if left <= 0 else []):
                self._say(f"Iteration {step + 1} could not be saved within {duration(seconds)}.")
                return
            self._say(
                f"Iteration {step + 1} must be saved before the ranks exit. They keep trying for "
                f"{duration(left)} (checkpoint.timeout_seconds). Free space in "
                f"{self._assignment.config.checkpoint.location}, or repair its storage."
            )
            with self._watch.during(Activity.SAVING):
                self._watch.interruption.wait(seconds=min(pause, left))
            pause = min(2 * pause, LONGEST_PAUSE_SECONDS)
            if self._outcome == UNTRACKED:
                self._track(step)
            else:
                save()

    def report_finalized(self) -> None:
        """Tell the controller, in the background, that the pending saves are complete."""
        for step in self.unfinalized if self._assignment.rank == 0 else ():
            blocked = self.blocked_seconds.get(step, 0.0)
            self._reporting.submit(self._report_checkpoint, step, blocked, self._is_in_spike())
        newest = max(self.unfinalized, default=-1) + 1
        self.unsaved = {iteration for iteration in self.unsaved if iteration > newest}
        self.unfinalized = []
        self.blocked_seconds = {}

    def wait_for_reports(self) -> None:
        """Return once the controller has been sent all finalized checkpoints."""
        self._reporting.submit(lambda: None).result()

    def close(self) -> None:
        """Wait until the controller has been told of all complete saves."""
        self._reporting.shutdown()

    def _patience(self) -> Patience:
        assignment = self._assignment
        has_peers = len(assignment.plan.placement) > 1
        return Patience(
            assignment.config.checkpoint.timeout_seconds,
            assignment.spec.health.stopped_timeout_seconds,
            self._watch.megatrons_timeout if has_peers else math.inf,
        )

    def _take_over(self) -> None:
        """Become the only plan that writes checkpoints, before rank 0 judges or removes any."""
        is_new = self._assignment.rank == 0 and not self._writer.is_present()
        names = self._agree([self._writer.name] if is_new else [])
        if not names:
            return
        (self._writer.name,) = names
        # A rank 0 that was dropped while it waited for storage still finds the ballots of one vote.
        # It never gets past two.
        self._agree(())
        if is_new:
            self._writer.take_over()
        self._agree(())
        self._agree(())
        if is_new:
            self._repeats.look()
            if self._non_persistent is not None:
                self._non_persistent.look()

    def _wait_for_folder(
        self, repeats: Repeats | None, iteration: int, *, is_cleared: bool
    ) -> None:
        """Let no rank write before rank 0 has prepared the directory."""
        if self._agree([CLEARED] if is_cleared else []) and repeats is not None:
            refresh_names(Path(repeats.location))
            refresh_names(folder_of(repeats.location, iteration))

    def _adopt(self, step: int) -> bool:
        """Return whether an earlier plan has saved `step`, and failed before it could say so.

        A second save would overwrite what may be the run's only checkpoint.
        """
        if not self._may_repeat_save:
            return False
        self._may_repeat_save = False
        config = self._assignment.config
        has_base = config.megatron.load.has_base_in(config.checkpoint.location)
        is_saved = self._assignment.rank == 0 and self._folder.adopt(step, has_base=has_base)
        if is_saved:
            self._say(f"Iteration {step + 1} was saved before the failure, and is not saved again.")
        if not self._agree([SAVED] if is_saved else []):
            return False
        self.on_cut_short()
        return True

    def _is_in_spike(self) -> bool:
        return self.spike_since() is not None

    def _displaced(self, step: int | None, tracked: int) -> int:
        """Return the iteration that --save-retain-interval may delete after a save, or 0."""
        interval = _flag("save_retain_interval")
        if not interval or self._assignment.rank:
            # A fork may have a retention of its own.
            if step is not None and step + 1 in self._repeats:
                self._say(f"The checkpoint of iteration {tracked} stays until you delete it.")
                return 0
            return 0 if self._is_retained(tracked) else tracked
        if step is None:
            # Megatron would delete the last non-persistent iteration from --save itself.
            return 0
        self._has_retention = True
        self._retain_interval = interval
        iteration = self._kept.displace(tracked, step + 1, interval)
        if not iteration or self._is_retained(iteration):
            return 0
        if step + 1 in self._repeats:
            self._kept.keep_for_now(iteration)
            return 0
        config = self._assignment.config
        # Megatron-LM fails to delete from a bucket, so no later plan need check what is left.
        if config.megatron.bridge or not is_in_bucket(config.checkpoint.location):
            self._kept.deletion_begins([iteration])
        return iteration

    def _most_recent(self, folder: str, count: int, newest: int | None) -> int:
        assignment = self._assignment
        if assignment.rank:
            return count
        if not is_same_folder(folder, assignment.config.checkpoint.location):
            # Megatron deletes non-persistent checkpoints before it saves the next.
            repeats = self._non_persistent
            return sys.maxsize if repeats is not None and repeats.is_newest() else count
        if not assignment.config.megatron.bridge:
            return count
        self._has_retention = True
        newest = newest or self.newest + 1
        return sys.maxsize if newest in self._repeats else self._kept.most_recent(count, newest)

    def _non_persistent_begins(self, iteration: int) -> None:
        self.newest_non_persistent = iteration - 1
        repeats = self._non_persistent
        # A local checkpoint must not wait for shared storage.
        if _flag("non_persistent_ckpt_type") == "global":
            self._take_over()
        if self._assignment.rank == 0 and _flag("non_persistent_global_ckpt_dir"):
            self._kept.non_persistent_begins(iteration)
        is_cleared = False
        if folder := self._idle_non_persistent_folder():
            self._kept.remove_partial_non_persistent(folder, iteration)
            if self._assignment.megatron.restore is not None:
                is_cleared = remove_repeated_non_persistent(folder, iteration, self._writer.check)
            if not self._is_in_spike():
                self._reporting.submit(self._tidy, self._remove_superseded_snapshots)
        if self._assignment.rank == 0 and repeats is not None:
            is_cleared |= repeats.save_begins(iteration)
        self._wait_for_folder(repeats, iteration, is_cleared=is_cleared)

    def _remove_superseded_snapshots(self) -> None:
        """Remove the snapshots on disk up to the newest complete non-persistent checkpoint."""
        config = self._assignment.config
        save = config.checkpoint.location
        iteration = newest_non_persistent(save, config.megatron.load.own_non_persistent(save))
        if iteration not in (self._non_persistent or ()):
            files.remove_up_to(save, iteration - 1)

    def _idle_non_persistent_folder(self) -> str | None:
        """Return the directory of non-persistent checkpoints, if this rank may tidy it now."""
        if self._assignment.rank or self._non_persistent is None or library.current().is_saving():
            return None
        return self._non_persistent.location

    @cached_property
    def _non_persistent(self) -> Repeats | None:
        """The repeats among non-persistent checkpoints, if those have a shared directory."""
        if _flag("non_persistent_ckpt_type") != "global":
            return None
        save = self._assignment.config.checkpoint.location
        folder = _flag("non_persistent_global_ckpt_dir") or f"{save}/{NON_PERSISTENT}"
        return None if is_same_folder(folder, save) else Repeats(self._writer, folder)

    def _is_retained(self, iteration: int) -> bool:
        """Return whether a save must not delete the checkpoint before it, that of `iteration`."""
        for first, why in (
            (self.spike_since(), "a loss spike has lasted since"),
            (self.doubtful_since(), "a GPU has computed wrongly in"),
        ):
            if first is not None and 0 < iteration <= first:
                self._say(
                    f"The checkpoint of iteration {iteration} is kept for a rollback, because "
                    f"{why} iteration {first + 1}."
                )
                return True
        return iteration == self._retained

    def _agree(self, flags: Collection[str]) -> frozenset[str]:
        return self._votes.cast("save", flags).result().flags

    def _track(self, step: int) -> None:
        """Write only the tracker, since another save would overwrite a complete checkpoint."""
        with self._watch.during(Activity.SAVING):
            self._take_over()
            is_tracked = self._assignment.rank == 0 and self._folder.track(step)
            if self._agree([SAVED] if is_tracked else []):
                self._failed = None
                self.unfinalized.append(step)

    def _record_failure(self, step: int | None, problem: str | None) -> None:
        assignment = self._assignment
        rank = self._assignment.rank
        self.on_cut_short()
        what = "A secondary save"
        outcome = LOST
        if step is not None:
            what = f"Saving iteration {step + 1}"
            (outcome,) = self._agree([self._folder.outcome(step, problem)] if rank == 0 else [])
            if outcome == SAVED:
                what = f"Iteration {step + 1} is saved, but a write after it"
                step = None
        witness = [str(rank)] if problem else []
        # Rank 0 is asked first, because a list of all ranks is too large to send to each.
        witnesses = self._agree(witness if rank == 0 else []) or self._agree(witness)
        if rank == min(map(int, witnesses), default=0):
            reason = redacted(problem or "a write failed")[:MAX_REASON_CHARACTERS]
            reason = reason.encode(errors="replace").decode()
            say(f"WARNING: {what} failed: {reason}", err=True)
            if step is not None and not self._errors.is_trial:
                checkpoint = CheckpointId(step, assignment.plan.generation)
                self._link.send(SaveFailed(checkpoint, assignment.spec.member, reason))
        if step is None:
            return
        self._failed = step
        self.is_newest_lost |= step == self.newest
        self._outcome = outcome
        self.abandon(step)
        if rank == 0 and outcome == LOST:
            self._folder.save_failed(step)
            self._kept.save_failed(step + 1)
        elif rank == 0:
            self._kept.save_completed(step + 1)
        # The others wait for the removal here, where no collective can time out.
        self._agree(())

    def _report_checkpoint(self, step: int, blocked: float, is_in_spike: bool) -> None:
        assignment = self._assignment
        sizes = list[int]()
        replaced = list[int]()

        def examine() -> None:
            replaced.extend(self._kept.save_completed(step + 1))
            sizes.append(self._folder.size(step))

        def remove_older() -> None:
            # A snapshot on disk or an extra checkpoint may be the last state before the spike,
            # or the last one that no dropped node can damage.
            if not is_in_spike and step + 1 not in self._repeats:
                if self._has_retention:
                    self._kept.keep_extra(up_to=self.doubtful_since() or 0)
                    self._kept.remove_extra(step + 1, self._retained, self._retain_interval)
                files.remove_up_to(assignment.config.checkpoint.location, step)
            self._kept.remove_partial()

        self._tidy(examine)
        for lost in replaced:
            self._say(
                f"WARNING: The save of iteration {lost} did not finish. The checkpoint of "
                f"iteration {step + 1} replaces it, and is kept for as long as it would have been."
            )
        checkpoint = CheckpointId(step, assignment.plan.generation)
        member = assignment.spec.member
        steps = tuple(lost - 1 for lost in replaced)
        self._link.send(
            Finalized(checkpoint, member, sum(sizes), blocked_seconds=blocked, replaces=steps)
        )
        if step + 1 in self._repeats:
            self._tidy(partial(self._repeats.seal, step + 1))
        self._tidy(remove_older)

    def _say(self, text: str) -> None:
        if self._assignment.rank == 0:
            say(text, err=True)

    def _tidy(self, work: Callable[[], object]) -> None:
        """Do `work` that the job can do without, and leave it behind if storage fails or stalls."""
        self._watch.interruption.wait(in_background(work, "tidying"), seconds=TIDYING_SECONDS)


def _may_exist(folder: Path) -> bool:
    with suppress(OSError):
        return folder.exists() if is_in_bucket(folder) else os.path.lexists(folder)
    return True


def _flag(name: str) -> Any:
    """Return one of the job's flags, or None if this version of Megatron lacks it."""
    return getattr(library.current().arguments(), name, None)

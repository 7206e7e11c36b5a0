"""What is known at a launch: the command and the stored run, and how they differ. It is pure.

The command is compared with the record of the run's last load, which rank 0 replaces only as
training begins. So every process of a launch finds the same difference, and a launch that fails
before it trains changes nothing.

`Case.changes` has the rules. A batch size and a learning rate that change with the world size do
not make another command, and neither do the values of the run's updates or a copy of the same
weights at a new path. A run that starts over from outside --save inherits no skips and no updates.

With --finetune and --load equal to --save, an unfinished run resumes even with a changed command.
If that flag is new, or a finished run's command has changed, the job fine-tunes the newest
checkpoint as under torchrun. That becomes `release` in --save, and the others move aside. This is
refused with --override-ckpt-iteration, or if the newest checkpoint is non-persistent or missing.

Without --load, or with --finetune, a newer checkpoint in --non-persistent-global-ckpt-dir may be
another run's, so the job only mentions it. Bridge's tracker is latest_train_state.pt, which a user
sets back by replacing it with an earlier checkpoint's train_state.pt.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.checkpoint.last_load import LastLoad, LoadFlags
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.run_files.earlier_run import EarlierRun
from everstep.trainer.config.checkpoint_flags import SAVE, just_resumes
from everstep.trainer.script.training_data import is_other_data
from everstep.trainer.script.training_options import (
    is_hyperparameter,
    may_change_training,
    scales_with_batch,
)

PLACES: Final = ("--load", "--pretrained-checkpoint")


class State(NamedTuple):
    """An iteration and its directory. Without a `checkpoint`, the script's flags load it."""

    iteration: int = 0
    source: str = ""
    checkpoint: CheckpointId | None = None


@dataclass(frozen=True)
class Command:
    """The command of a launch, in the terms of `LastLoad`."""

    save: str
    run_dir: Path
    flags: LoadFlags = field(default_factory=dict)
    selected: State | OSError = field(default_factory=State)
    """What Megatron would load, or why that is unknown. A run that resumes does not need it."""
    in_load: int | None = None
    steps_in_load: Sequence[int] | None = None
    """The iterations that --ckpt-step may name, if they are known."""
    weights: str = ""
    options: Mapping[str, str] = field(default_factory=dict)
    contents: Mapping[str, str] = field(default_factory=dict)
    files: Mapping[str, str] = field(default_factory=dict)
    data: Sequence[str] = ()
    steps: int = 0

    @property
    def loads_save(self) -> bool:
        """Whether --load is --save."""
        return self.flags.get("--load") == SAVE

    @property
    def renumbers(self) -> bool:
        """Whether training starts at another iteration than that of the loaded checkpoint."""
        return "--finetune" in self.flags or "--override-ckpt-iteration" in self.flags


@dataclass(frozen=True)
class Tracker:
    """Megatron's checkpoints in --save."""

    named: int | None = None
    """The iteration in the tracker, or None if that is missing or damaged."""
    saved: int | None = None
    """The same, or else the run's newest iteration."""
    iterations: Sequence[int] = ()
    untracked: int | None = None
    """The newest complete checkpoint, if there is neither a tracker nor a run."""
    has_skipped: bool = False
    is_by_another: bool = False
    """Whether the tracked checkpoint was written after the run's snapshot, and not by the run."""


@dataclass(frozen=True)
class Stored:
    """The run in the run directory, and its state in --save."""

    earlier: EarlierRun | None = None
    why_other: str = ""
    """The refusal for a run with another job's name or another --save."""
    is_own: bool = False
    """Whether the run has trained with this job's name and --save."""
    has_own_checkpoints: bool = False
    """Whether those in --save count as the run's, even if it may resume from none of them."""
    checkpoint: State | None = None
    """The tracked checkpoint or, if the run has abandoned that one, what takes its place."""
    why_not_tracked: str = ""
    non_persistent: State | None = None
    snapshot: SnapshotId | None = None
    misfit: str = ""
    """The changes of the parallel sizes that the snapshot cannot follow."""
    first_iteration: int = 0
    abandoned: int = 0
    """The last iteration that an unfinished rollback leaves to be moved aside."""
    last: LastLoad | None = None
    saved_since: int = 0
    """The iteration of the latest save after that load, or 0."""
    is_rolled_back_since: bool = False
    commands: Sequence[Mapping[str, str]] = ()
    """The options with which the run has trained since that load, before and after updates."""
    is_updated_since: bool = False
    is_resized: bool = False


@dataclass(frozen=True)
class Case:
    """All that a row of the table looks at."""

    command: Command
    run: Stored
    tracker: Tracker
    requeued_job: str = ""
    """The ID of the Slurm job, if Slurm has requeued it."""
    has_loaded: bool = False
    """Whether the run's last load was this very job's, whose nodes have now met again."""
    is_checked: bool = False
    """Whether a launcher has already found that the run and --save are this job's."""

    @property
    def by_flags(self) -> State:
        """What Megatron would load. Raises OSError."""
        if isinstance(self.command.selected, OSError):
            raise self.command.selected
        return self.command.selected

    @property
    def tracked(self) -> State:
        """The start that the tracker gives the run, or else the flags. Raises OSError."""
        return self.run.checkpoint or self.by_flags

    @property
    def latest(self) -> State:
        """The run's newest state but for a snapshot, or else its beginning. Raises OSError."""
        run = self.run
        command = self.command
        # What the run has saved is compared with what it loaded, whatever is in --load by now.
        if run.last and self.is_pending:
            state = State(run.last.iteration, command.save)
        elif run.is_own and not (run.checkpoint or command.loads_save):
            state = State(run.first_iteration)
        else:
            state = self.tracked
        newer = run.non_persistent
        if newer is None:
            return state
        # The flags may have chosen it too, but must not apply to what the run has saved itself.
        is_same = newer.iteration == state.iteration
        is_by_flags = is_same and not (state.checkpoint or self.is_pending)
        is_newer = newer.iteration > (run.first_iteration if is_by_flags else state.iteration)
        return newer if is_newer else state

    @property
    def snapshot(self) -> SnapshotId | None:
        """The snapshot on disk, if it is newer than every checkpoint. Raises OSError."""
        written = self.run.snapshot
        return written if written and written.step >= self.latest.iteration else None

    @property
    def reached(self) -> int:
        """The highest iteration that the run has saved."""
        run = self.run
        states = [state.iteration for state in (run.checkpoint, run.non_persistent) if state]
        snapshot = run.snapshot.step + 1 if run.snapshot else 0
        return max([self.tracker.saved or 0, snapshot, *states])

    @property
    def tracker_was(self) -> int:
        """The iteration from which somebody has set the tracker back, or 0."""
        run = self.run
        expected = run.saved_since
        # The base of a fine-tuning run may lie beyond the iteration that its first save tracks.
        if run.last and not (expected or run.is_rolled_back_since):
            tracked = run.last.tracked or 0
            expected = tracked if tracked <= run.last.iteration else 0
        named = self.tracker.named
        return expected if run.is_own and named is not None and named < expected else 0

    @property
    def must_apply_flags(self) -> bool:
        """Whether the last load followed changed flags, and the run has saved nothing since."""
        last = self.run.last
        if last is None or not last.is_ordered or self.run.saved_since:
            return False
        was_from_save = last.flags.get("--load") == SAVE
        has_same_flags = self.command.flags.keys() == last.flags.keys()
        return has_same_flags and self.command.loads_save == was_from_save

    @property
    def is_pending(self) -> bool:
        """Whether that load must be repeated, because no checkpoint in --save has its result."""
        last = self.run.last
        is_untouched = last is not None and self.tracker.named in (None, last.tracked)
        has_source = (
            bool(self.tracker.saved) or self.command.renumbers or not self.command.loads_save
        )
        return self.must_apply_flags and is_untouched and has_source

    @property
    def changes(self) -> list[str]:
        """What makes the command another than the run's, if torchrun would then not resume."""
        command = self.command
        # Without the record, only the options are known.
        last = self.run.last or LastLoad(command.flags, generation=0, iteration=0, tracked=None)
        flags = [name for name in last.flags | command.flags if self._is_changed(name, last)]
        is_finished = self._is_finished
        fine_tunes_in_save = command.loads_save and command.renumbers and not is_finished
        if just_resumes(command.flags) or fine_tunes_in_save:
            # Megatron loads the run's newest weights anyway, so only a new loading flag matters.
            return [name for name in flags if name in command.flags and name not in PLACES]
        options = [it for it in self._other_options if is_finished or may_change_training(it)]
        moved = dict(last.contents.items() & command.contents.items())
        options = [it for it in options if it not in moved]
        if self.requeued_job and self.requeued_job == last.slurm_job:
            # The batch script is the same, so it has made up the other values, unless it sweeps.
            return flags + [it for it in options if is_finished or is_hyperparameter(it)]
        if self.has_loaded:
            # Nobody has asked for this start, so edits in the meantime were not meant for it.
            return flags + options
        # The record knows nothing of the code and the data that a later update has loaded.
        files = edited(last.contents, command.contents)
        files = [it for it in files if last.written[0].get(it) == command.options.get(it)]
        edits = [] if self.run.is_updated_since else edited(last.files, command.files) + files
        data = ["the training data"] if is_other_data(last.data, command.data) else []
        return flags + options + edits + data

    @property
    def _is_finished(self) -> bool:
        # A job that has yet to save may have a base with a higher iteration in --save.
        own = self.run.checkpoint
        return (
            own is not None and own.checkpoint is not None and own.iteration >= self.command.steps
        )

    def _is_changed(self, flag: str, last: LastLoad) -> bool:
        """Return whether a loading flag differs, other than by naming a staged copy."""
        command = self.command
        before = last.flags.get(flag)
        now = command.flags.get(flag)
        if flag not in PLACES or before == now or {before, now} & {None, SAVE}:
            return before != now
        if flag == "--load" and not command.renumbers and command.in_load == self.tracker.named:
            return False
        if command.weights and last.weights:
            return command.weights != last.weights
        is_by_iteration = flag == "--load" and not command.renumbers
        return is_by_iteration and command.in_load not in (None, last.in_load)

    @property
    def _other_options(self) -> list[str]:
        """The options whose values are in none of the run's commands."""
        now = self.command.options
        known = self.run.commands
        names = set(now).union(*known) if known else set()
        new = [name for name in sorted(names) if all(it.get(name) != now.get(name) for it in known)]
        if self.run.is_resized:
            # A batch script may scale the batch with its nodes, and the schedule with the batch.
            return [name for name in new if not scales_with_batch(name)]
        return new


def edited(before: Mapping[str, str], now: Mapping[str, str]) -> list[str]:
    """Return the files whose digests differ."""
    # A controller may know only some of the files, and a new import changes its importer too.
    return [name for name, digest in now.items() if before.get(name, digest) != digest]

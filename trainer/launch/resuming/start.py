"""The point from which a job starts."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from msgspec import UNSET

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.config.differences import differing
from everstep.elastic.config.log_names import train_alike
from everstep.elastic.launch.code import Code
from everstep.elastic.launch.restart import Restart
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.protocol.bans import Ban
from everstep.elastic.protocol.journal.job import RestartEntry
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.protocol.updates import Update
from everstep.elastic.run_files.earlier_run import EarlierRun
from everstep.health.formatting import counted
from everstep.ntp.layout.ranges import Range, merged
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.updated import updated
from everstep.trainer.script import code_archive

ANEW: Final = "To start again from the initial weights, choose another --save and --run-dir."


class NotResumable(ValueError):
    """An error for a job that cannot resume from the existing run. The message gives the remedy."""


class Unreadable(NotResumable):
    """An error for a checkpoint location that cannot be read, so that its contents are unknown."""


@dataclass(frozen=True, slots=True)
class StartingPoint:
    """The iteration and the checkpoint from which a job starts.

    `checkpoint` is the checkpoint in --save to resume from. `snapshot_on_disk` is an in-memory
    snapshot of the training state that was written to --save. Both are passed on in
    `ScriptRules`.
    """

    earlier: EarlierRun | None = None
    save: str = ""
    saved: int | None = None
    """The iteration of the latest checkpoint in `save`, if there is one."""
    iteration: int = 0
    """The iteration after which the job starts."""
    source: str = ""
    """The directory that the job loads, or an empty string if it loads nothing."""
    checkpoint: CheckpointId | None = None
    snapshot_on_disk: SnapshotId | None = None
    is_own_save: bool = False
    """Whether the checkpoints in `save` were written by the run in the run directory."""
    notes: tuple[str, ...] = ()
    """Sentences for the user about newer checkpoints that are ignored, and about `everstep update`.
    """
    update: Update | None = None
    """The `everstep update` that stays in effect when the run resumes."""
    operating: Mapping[str, Any] = field(default_factory=dict)
    """The same for its operating settings."""
    skips: tuple[Range, ...] = ()
    """The steps that rollbacks have skipped."""
    abandoned: int = 0
    """The last iteration that an order or an unfinished rollback leaves to be moved aside."""
    is_ordered: bool = False
    """Whether a changed command or tracker has chosen this start."""
    is_new_experiment: bool = False
    """Whether the job leaves all that the run has trained, and so its skips and updates too."""
    may_move: bool = False
    """Whether the job loads whichever checkpoint is then the newest in another job's directory."""
    changed_code: tuple[str, ...] = ()
    """The user's files that differ from those of the run's last start."""
    is_alone_in_save: bool = False
    """Whether any later checkpoint that a recovery finds in `save` must be this run's."""
    wrong_layouts: tuple[Ban, ...] = ()
    could_not_save: bool = False
    is_new_run: bool = False
    """Whether the run's files and checkpoints show that it has never trained."""
    has_hooks: bool = True
    """Without hooks, only the script knows what it loads."""

    @property
    def resumes(self) -> bool:
        """Whether the job loads a state of the run's own, whatever its flags say."""
        return bool(self.checkpoint or self.snapshot_on_disk)

    @property
    def newest(self) -> CheckpointId | None:
        """The latest checkpoint or snapshot in --save."""
        if self.snapshot_on_disk is not None:
            return CheckpointId(self.snapshot_on_disk.step, self.snapshot_on_disk.generation)
        if self.is_own_save:
            return self.checkpoint
        return CheckpointId(self.saved - 1, 0) if self.saved else None

    def shaped(self, shape: JobShape) -> JobShape:
        """Add the job's starting point to `shape`, the description of the job for the controller.

        That is the first step, the checkpoint, the skips and the last `everstep update`.
        """
        rules = replace(
            shape.megatron,
            first_step=self.iteration,
            is_new_run=self.is_new_run,
            saved=self.checkpoint,
            snapshot_on_disk=self.snapshot_on_disk,
            update=self.update,
            operating=json.dumps(self.operating),
            wrong_layouts=self.wrong_layouts,
            could_not_save=self.could_not_save,
            abandoned=self.abandoned,
            shares_save=shape.megatron.shares_save and not self.is_alone_in_save,
        )
        return replace(shape, megatron=rules, left_out=merged((*shape.left_out, *self.skips)))

    def is_done(self, config: RunConfig) -> bool:
        """Return whether the run has completed its steps, allowing for any `everstep update`."""
        if self.earlier is None or (self.is_ordered and self.abandoned) or self.changed_code:
            return False
        if config.megatron.facts_from != "read" or code_archive.is_guessed():
            # Only the ranks can tell whether the script now asks for more steps.
            return False
        # Another command may have more to do after the last step, such as a longer evaluation.
        before = self.earlier.config.get("script", {}).get("arguments", config.script.arguments)
        is_requeue = train_alike(before, config.script.arguments)
        if not (is_requeue and self.earlier.completed):
            return False
        return self.earlier.committed_steps >= updated(config, self.update).train.steps

    def restart(self, now: Mapping[str, Any], code: Code | None = None) -> Restart | None:
        """Return the journal's record of this restart with the settings `now`, unless it is new."""
        if self.earlier is None:
            return None
        name = f"iter_{self.iteration:07}" if self.checkpoint else None
        of_training = {name: section for name, section in now.items() if name != "notify"}
        entry = RestartEntry(
            committed_steps=self.earlier.committed_steps,
            trained_steps=self.earlier.trained_steps,
            trained_at=self.earlier.trained_at or UNSET,
            checkpoint=self.snapshot_on_disk.folder if self.snapshot_on_disk else name,
            changed=dict(differing(self.earlier.config, of_training)),
            code=UNSET if code is None else code.digests,
            changed_code=UNSET if code is None else list(self.changed_code),
            update=self.update.as_journaled() if self.update else UNSET,
            operating=self.operating or UNSET,
        )
        return Restart(self.earlier, entry)

    def describe(self, run_dir: Path) -> str | None:
        """Return a message that says where the job starts, or None if it starts from scratch."""
        if not self.has_hooks:
            again = "The command starts again, and must load its own checkpoint."
            return " ".join((f"{run_dir} has a run.", again, *self.notes)) if self.earlier else None
        how = f"It resumes after iteration {self.iteration}, from {self.source}."
        if self.may_move:
            how = f"It continues from the newest checkpoint in {self.source}."
        if not self.iteration:
            weights = f", with the weights in {self.source}" if self.source else ""
            how = f"It starts with the first iteration{weights}."
        how = " ".join((how, *self.notes))
        if self.earlier is not None:
            steps = counted(self.earlier.committed_steps, "committed iteration")
            return f"{run_dir} has a run with {steps}. {how}"
        return f"This is a new run. {how}" if self.source else None


class NothingSaved(OSError):
    """Raised if nothing is left of what a run has saved, as when its storage is not mounted."""

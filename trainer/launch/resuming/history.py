"""Reads a run's journal for the history of the checkpoints and snapshots in Megatron's --save.

Megatron's tracker file names the checkpoint that was saved last. Megatron does not know if a later
check found those weights corrupt, so the launcher reads the journal before the job starts.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.controller.base.errors import CANNOT_SAVE
from everstep.elastic.controller.state.saves import CorruptSteps, journaled_checkpoints
from everstep.elastic.planning.protection import has_hooks
from everstep.elastic.protocol.bans import Ban, bans_for_mismatches
from everstep.elastic.protocol.journal.checkpoints import CheckpointEntry, OwnFilesEntry
from everstep.elastic.protocol.journal.job import FinishEntry, RestartEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.recovery import (
    PlanEntry,
    RecoveryCheckedEntry,
    ResumedEntry,
    TakenBackEntry,
)
from everstep.elastic.protocol.journal.requests import UpdateAppliedEntry
from everstep.elastic.protocol.journal.training import RollbackEntry, StepsCorruptEntry
from everstep.elastic.protocol.recovery_checks import CheckOutcome, RecoveryKind
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.run_files.brief_journal import BriefJournal, read_brief_journal
from everstep.elastic.run_files.flag_record import ARGUMENTS, FlagRecord
from everstep.elastic.run_files.rollbacks import Record, read_record
from everstep.elastic.run_files.steps import is_void


class History:
    """The checkpoint saves, rollbacks and updates in a run's journal (its event log).

    Without `run_dir`, the history is empty. The constructor may raise OSError.

    Every recovery starts a new numbered generation of the run, and `generation` is the latest.
    `checkpoints` maps each saved iteration to the generation that saved it last. `first_iteration`
    is the iteration count at the run's first start. `flags` is the record of the run's flags,
    and `update` sums up its updates, if it has had any. `skips` has the steps that rollbacks have
    skipped, also those of earlier runs in `save`, and `unfinished` the abandoned steps whose
    checkpoints are still in place. `last_at` is the time of the last entry.
    """

    def __init__(self, run_dir: Path | None = None, save: str = "") -> None:
        journal = read_brief_journal(run_dir) if run_dir else BriefJournal([], [], None)
        journaled = Journaled()
        starts: list[int] = []
        earlier_starts = 0
        self.flags = FlagRecord()
        self.last_at = journal.last_at or 0.0
        self.has_rolled_back = False
        """Whether the job has rolled back or skipped a batch since its last start."""
        self.is_corrected = False
        """Whether the ranks have ended the last launch, because the script has other settings."""
        self.trained_arguments: Sequence[str] | None = None
        """The script's arguments in the last launch that trained, if later ones had others."""
        self.could_not_save = False
        """Whether the run has lost its hooks over failed saves, and not saved with them since."""
        self.earlier_generation = 0
        """The last generation before the latest start that the nodes did not make by themselves."""
        for entry in journal.entries:
            journaled.add(entry)
            self.flags.add(entry)
            match entry:
                case PlanEntry():
                    starts.append(entry.resume_step)
                case RestartEntry():
                    self.has_rolled_back = self.is_corrected = False
                    earlier_starts = len(starts)
                    if not entry.reason:
                        plans = journaled.of(PlanEntry)
                        self.earlier_generation = max((it.generation for it in plans), default=0)
                    if not has_hooks(entry):
                        self.trained_arguments = None
                        self.could_not_save = CANNOT_SAVE in str(entry.obstacles)
                    elif self.trained_arguments is None and ARGUMENTS in (entry.changed or {}):
                        self.trained_arguments = (entry.changed or {})[ARGUMENTS][0]
                case CheckpointEntry() if entry.bytes:
                    self.could_not_save = False
                case ResumedEntry():
                    self.trained_arguments = None
                case FinishEntry(unconfirmed=True):
                    del starts[earlier_starts:]
                    self.is_corrected = True
                case RollbackEntry():
                    self.has_rolled_back = True
        journaled.forget_failed_start()
        self.update = self.flags.update
        self.checkpoints = {
            checkpoint.step + 1: checkpoint.generation
            for checkpoint in journaled_checkpoints(journaled)
        }
        rollbacks = journaled.of(TakenBackEntry)
        generations = [entry.generation for entry in journaled.of(PlanEntry)]
        self.generation = max(generations + [entry.generation for entry in rollbacks], default=0)
        self.first_iteration = starts[0] if starts else 0
        self._discarded_steps = tuple((entry.generation, entry.step) for entry in rollbacks)
        self._corrupt = CorruptSteps(journaled)
        record = read_record(save) if save else Record()
        self.skips = record.skips(journaled)
        self.unfinished = record.unfinished(journaled)
        self._cleared_for = min(record.generation, self.generation + 1)
        """Rollbacks before this generation have moved their checkpoints away. If `save` has one of
        the same iteration, it was saved since, perhaps under torchrun."""
        # The run may have started from a checkpoint that torchrun saved.
        self._loaded = set(starts)
        self._journaled = journaled

    def wrong_layouts(self) -> tuple[Ban, ...]:
        """Return bans on the smaller layouts that failed the latest check with a verdict."""
        mismatches = {}
        for check in self._journaled.of(RecoveryCheckedEntry):
            kind = RecoveryKind(check.kind)
            is_layout = kind in (RecoveryKind.FEWER_REPLICAS, RecoveryKind.REDUCED_TP)
            if is_layout and check.outcome not in (CheckOutcome.POSTPONED, CheckOutcome.RETRIED):
                mismatches[kind] = check.reason if check.outcome == CheckOutcome.MISMATCH else ""
        return tuple(bans_for_mismatches(mismatches))

    def saved_since(self, generation: int) -> int:
        """Return the iteration of the latest save that still counts, from this plan on, or 0."""
        saves = [
            (entry.generation, entry.step + 1)
            for entry in self._journaled.of(CheckpointEntry)
            # One without a size was only found on disk, and may be non-persistent.
            if entry.generation >= generation and entry.bytes
            if not self._corrupt.include(entry.generation, entry.step)
            if not is_void(entry.generation, entry.step, self._discarded_steps)
        ]
        return max(saves)[1] if saves else 0

    def saved_bytes(self, iteration: int) -> int:
        """Return the size with which the run last saved this iteration, or 0 if that is unknown."""
        saves = (it for it in self._journaled.of(CheckpointEntry) if it.step + 1 == iteration)
        return max(((it.generation, it.bytes) for it in saves), default=(0, 0))[1]

    def updates_since(self, generation: int) -> list[Mapping[str, Any]]:
        """Return the settings of each update that was applied after this plan."""
        applied = self._journaled.of(UpdateAppliedEntry)
        return [entry.settings for entry in applied if entry.generation > generation]

    def is_rolled_back_since(self, generation: int) -> bool:
        """Return whether a rollback has abandoned steps during or after this plan."""
        return any(it.generation >= generation for it in self._journaled.of(StepsCorruptEntry))

    def checkpoint_of(self, iteration: int) -> CheckpointId:
        """Return an ID for a sound checkpoint, which no rollback so far rules out."""
        return CheckpointId(iteration - 1, max(self.generation, self._cleared_for))

    def is_corrupt(self, iteration: int) -> bool:
        """Return whether the checkpoint of an iteration was abandoned by a rollback."""
        generation = max(self.checkpoints.get(iteration, 0), self._cleared_for)
        return self._corrupt.include(generation, iteration - 1)

    def is_foreign(self, iteration: int, foreign: list[int], tracked: int | None) -> bool:
        """Return whether a checkpoint is from before the run began to fine-tune in its --save.

        `foreign` has the iterations that were there at that time, and the run may have overwritten
        any of them. It has if the journal names a save or a resume there, or if the tracker has
        moved there past all journaled saves, as under torchrun.
        """
        is_known = iteration in self.checkpoints or iteration in self._loaded
        is_new = iteration == tracked and iteration > max(self.checkpoints, default=iteration)
        return iteration in foreign and not (is_known or is_new)

    def sound_before(self, iteration: int) -> list[int]:
        """Return the checkpointed iterations before `iteration` that the job may resume from.

        Checkpoints that were rolled back or may have corrupt weights are excluded.
        """
        saved = {
            number
            for number, generation in self.checkpoints.items()
            if not is_void(generation, number - 1, self._discarded_steps)
        }
        known = saved | (self._loaded - self.checkpoints.keys())
        return [
            number for number in known if 0 < number < iteration and not self.is_corrupt(number)
        ]

    def has_snapshot(self, snapshot: SnapshotId) -> bool:
        """Return whether a training state snapshot is not corrupt, rolled back or incomplete."""
        lacks_state = any(it.rules_out(*snapshot) for it in self._journaled.of(OwnFilesEntry))
        # One from which the run has already resumed can reset nothing more.
        if lacks_state and snapshot.step + 1 not in self._loaded:
            return False
        return not (is_void(*snapshot, self._discarded_steps) or self._corrupt.include(*snapshot))

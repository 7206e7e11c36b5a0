"""The controller's record of the checkpoints of a job on Megatron's loop. This module is pure.

Megatron writes the checkpoints, and the first rank reports each complete one. The checkpoints
belong to the user, so the controller never removes any of them. Checkpoints are ordered by
step alone, because their directory names contain only the iteration, and because a user may have
trained under plain torchrun between two launches of the job.
"""

from __future__ import annotations

from collections.abc import Collection

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.controller.events import Effect
from everstep.elastic.controller.megatron.own_files import OwnFilesReports
from everstep.elastic.controller.save_interval import LONGEST_SECONDS
from everstep.elastic.controller.saves import SaveTracker
from everstep.elastic.planning.job_shape import MegatronRules
from everstep.elastic.protocol.journal.checkpoints import CheckpointEntry, CheckpointGivenUpEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.training import StepsCorruptEntry
from everstep.elastic.protocol.messages import Finalized, SaveFailed, StepDone

FIRST_RETRY_FRACTION = 1 / 60
"""The time until a failed save is retried, as a fraction of checkpoint.timeout_seconds. It doubles
with each failure, up to that timeout."""
FRESH_STEPS = 3
"""The steps after a new checkpoint in which ranks that cannot save may be asked to pause."""


def journaled_checkpoints(journaled: Journaled) -> list[CheckpointId]:
    """Return the checkpoints in the journal, ordered by step and then by recovery generation."""
    saves = (entry for entry in journaled.of(CheckpointEntry) if entry.tier == Tier.SHARED)
    return sorted(CheckpointId(entry.step, entry.generation) for entry in saves)


class CorruptSteps:
    """The steps that a rollback has abandoned after they had been committed."""

    def __init__(self, journaled: Journaled) -> None:
        self._entries = journaled.of(StepsCorruptEntry)

    def include(self, generation: int, step: int) -> bool:
        """Return whether the checkpoint of `step` from plan `generation` was abandoned."""
        return any(
            generation <= entry.generation and entry.step <= step <= entry.last_step
            for entry in self._entries
        )


class MegatronSaves(SaveTracker):
    """The checkpoints that Megatron has saved for a job."""

    def __init__(
        self, settings: CheckpointConfig, rules: MegatronRules, workers: int, now: float
    ) -> None:
        if settings.every_seconds == "auto":
            # The cost of Megatron's saves is not measured, and snapshots cover most failures.
            settings = settings.model_copy(update={"every_seconds": LONGEST_SECONDS})
        super().__init__(settings, workers, now)
        self.is_listed = True
        self._rules = rules
        self._unfinalized: Finalized | None = None
        self._failed: tuple[CheckpointId, float] | None = None
        """The latest failed save and its time, until another save is requested."""
        self.own_files = OwnFilesReports()
        self._newest_since: tuple[CheckpointId | None, int] = None, -1
        """The newest checkpoint, and the step that was committed when it was complete."""

    @property
    def are_scripts_only(self) -> bool:
        """Whether the ranks decline to save, because only the script's checkpoints are whole."""
        return self.own_files.latest.lacks_in_extra_saves

    def is_fresh(self, committed: int) -> bool:
        """Return whether a checkpoint has just been completed, so that a restart loses least."""
        return committed <= self._newest_since[1] + FRESH_STEPS

    @property
    def newest(self) -> CheckpointId | None:
        """The checkpoint with the most steps."""
        return max(self._usable, default=None)

    @property
    def usable(self) -> list[CheckpointId]:
        """The checkpoints that the job may load, newest first."""
        return sorted(self._usable, reverse=True)

    def forget_deleted(self, found: Collection[int]) -> None:
        """Forget the checkpoints that Megatron's retention has deleted, given the steps on disk."""
        newest = max(found, default=-1)
        self._complete -= {it for it in self._complete if it.step < newest and it.step not in found}

    def holds(self, after: int) -> bool:
        """Return whether a checkpoint of a later step than `after` exists."""
        return any(saved.step > after for saved in self._usable)

    def is_discarded(self, generation: int, step: int) -> bool:
        """Return whether `step`, trained under plan `generation`, was later rolled back."""
        return any(generation < later and step >= first for later, first in self._discarded_steps)

    def recall(self, journaled: Journaled) -> None:
        """Rebuild the list of known checkpoints when a controller becomes the leader.

        The sources are the journal, the stored plans and the checkpoint found in --save at launch.
        A checkpoint from an earlier launch is included only if this launch resumes from --save, and
        only if it is no newer than the state that this launch loads.
        """
        rules = self._rules
        is_running = bool(self._plans)
        continues = rules.saved is not None or rules.snapshot_on_disk is not None
        # The first plan of this start has discarded any newer checkpoint of an earlier start.
        known = [
            saved
            for saved in journaled_checkpoints(journaled)
            if (continues if saved.step < rules.first_step else is_running)
        ]
        known += filter(None, (plan.checkpoint for plan in self._plans.values()))
        # A step has one directory, which its latest save has overwritten.
        by_step = {saved.step: saved for saved in sorted(known)}
        # A running job may have discarded the checkpoint that this controller found in --save.
        if rules.saved is not None and not (is_running and rules.saved.step in by_step):
            by_step[rules.saved.step] = rules.saved
        corrupt = CorruptSteps(journaled)
        for saved in by_step.values():
            if not corrupt.include(saved.generation, saved.step):
                self.record_known(saved)
        for entry in journaled.of(CheckpointGivenUpEntry):
            if (
                entry.generation in self._plans
                and entry.step is not None
                and not self.holds(entry.step - 1)
            ):
                self._failures = entry.failures
                self._failed = CheckpointId(entry.step, entry.generation), entry.at

    def check(self, committed: int, now: float) -> list[Effect]:
        """Request a save if one is due, or if it is time to make up for a failed one."""
        if self.are_scripts_only:
            if self.newest != self._newest_since[0]:
                self._newest_since = self.newest, committed
            return []
        effects = super().check(committed, now)
        if self._failed is None or not self._failures or self.is_under_way:
            return effects
        failed, failed_at = self._failed
        fraction = min(1, FIRST_RETRY_FRACTION * 2 ** min(self._failures - 1, 16))
        # The ranks would take their failed save as the answer to a request for an earlier step.
        is_behind = failed.generation == self._generation and committed < failed.step
        if is_behind or now < failed_at + fraction * self._settings.timeout_seconds:
            return effects
        self._failed = None
        why = f"the save of iteration {failed.step + 1} failed"
        return [*effects, self.ask(committed, why, now)]

    def _record_failed(self, report: SaveFailed, now: float) -> list[Effect]:
        """Count a failed attempt. Only one rank reports it, and a last save may have many."""
        checkpoint = report.checkpoint
        # Another node may already have reported that a later attempt succeeded.
        if self.holds(checkpoint.step - 1):
            return []
        self._failed = checkpoint, now
        return self._give_up(checkpoint, f"{report.member}: {report.reason}")

    def record_step(self, report: StepDone, now: float) -> None:
        """Record a committed step. Megatron decides whether to save it."""
        self._interval.record_step(report)
        self._unfinalized = report.finalized or self._unfinalized

    def finalize_last(self, now: float) -> list[Effect]:
        """Record a checkpoint that rank 0 completed just before the ranks were stopped.

        Rank 0 reports a finished step and that step's checkpoint separately, and may be stopped
        between the two reports. The checkpoint may be all that is left of the step's training
        state. Call this once all ranks have stopped.
        """
        finalized = self._unfinalized
        self._unfinalized = None
        if finalized is None or self.is_discarded(*reversed(finalized.checkpoint)):
            return []
        return self.record(finalized, now)

    def _clean(self, before: CheckpointId | None = None) -> list[Effect]:
        return []

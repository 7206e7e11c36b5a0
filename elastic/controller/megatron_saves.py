"""Megatron's checkpoints, as the controller of a job on Megatron's own loop knows them.

Pure. Megatron writes them by itself, and the first rank reports each one that is complete. They are
the user's: the controller neither lists nor removes them. A checkpoint's folder is named by its
iteration alone, and a user may have trained under torchrun between two starts of the job. So
checkpoints are ordered by their step, whichever generation saved them.
"""

from __future__ import annotations

from collections.abc import Collection

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.controller.events import Effect
from everstep.elastic.controller.journal_entries import EntryId
from everstep.elastic.controller.save_interval import LONGEST_SECONDS
from everstep.elastic.controller.saves import Saves
from everstep.elastic.planning.job_shape import MegatronRules
from everstep.elastic.protocol.messages import StepDone


class MegatronSaves(Saves):
    """The checkpoints of a job with so many `workers`, beginning with the one that it loads."""

    def __init__(
        self, settings: CheckpointConfig, rules: MegatronRules, workers: int, now: float
    ) -> None:
        if settings.every_seconds == "auto":
            # The cost of Megatron's saves is not measured, and snapshots cover most failures.
            settings = settings.model_copy(update={"every_seconds": LONGEST_SECONDS})
        super().__init__(settings, workers, now)
        self.is_listed = True
        self._rules = rules
        on_disk = rules.snapshot_on_disk
        if rules.resumes and (on_disk is None or on_disk.step >= rules.first_step):
            self.record_known(CheckpointId(rules.first_step - 1, 0))

    @property
    def newest(self) -> CheckpointId | None:
        """The checkpoint with the most steps."""
        return max(self._usable, default=None)

    def newest_before(self, step: int) -> CheckpointId | None:
        """The newest checkpoint that has at most `step` steps."""
        return max((each for each in self._usable if each.step < step), default=None)

    def holds(self, after: int) -> bool:
        """Whether there is a checkpoint of a step after `after`."""
        return any(each.step > after for each in self._usable)

    def is_taken_back(self, generation: int, step: int) -> bool:
        """Whether a later generation took `step` again, which voids what this one kept of it."""
        return any(generation < later and step >= first for later, first in self._taken_back)

    def recall(self, journaled: Collection[EntryId]) -> None:
        """Learn the checkpoints that the journal names.

        Those of earlier starts count only if this start continues from --save, and only if they
        are older than what it loads.
        """
        rules = self._rules
        continues = rules.resumes or rules.snapshot_on_disk is not None
        loaded = {each.step for each in self._complete}
        for event, *fields in journaled:
            if event == "checkpoint" and fields[-1] == Tier.SHARED:
                checkpoint = CheckpointId(*fields[:2])
                if checkpoint.step >= rules.first_step:
                    # If it is of an earlier start, the first plan of this one has taken it back.
                    is_known = bool(self._plans)
                else:
                    is_known = continues and checkpoint.step not in loaded
                if is_known:
                    self.record_known(checkpoint)

    def record_step(self, report: StepDone, now: float) -> None:
        """A step is committed. Megatron decides by itself whether it saves that step."""
        self._interval.record_step(report)

    def _clean(self, before: CheckpointId | None = None) -> list[Effect]:
        return []

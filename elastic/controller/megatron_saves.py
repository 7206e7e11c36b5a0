"""Megatron's checkpoints, as the controller of a job on Megatron's own loop knows them.

Pure. Megatron writes them by itself, and the first rank reports each one that is complete. They are
the user's: the controller neither lists nor removes them. A checkpoint's folder is named by its
iteration alone, and a user may have trained under torchrun between two starts of the job. So
checkpoints are ordered by their step, whichever generation saved them.
"""

from __future__ import annotations

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.controller.events import Effect
from everstep.elastic.controller.save_interval import LONGEST_SECONDS
from everstep.elastic.controller.saves import Saves
from everstep.elastic.planning.job_shape import MegatronRules
from everstep.elastic.protocol.journal.checkpoints import CheckpointEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.training import StepsCorruptEntry
from everstep.elastic.protocol.messages import Finalized, StepDone


def journaled_checkpoints(journaled: Journaled) -> list[CheckpointId]:
    """The checkpoints that the journal names, by step and then by generation."""
    saves = (entry for entry in journaled.of(CheckpointEntry) if entry.tier == Tier.SHARED)
    return sorted(CheckpointId(entry.step, entry.generation) for entry in saves)


class CorruptSteps:
    """The steps whose weights were found to be wrong after they had been committed."""

    def __init__(self, journaled: Journaled) -> None:
        self._entries = journaled.of(StepsCorruptEntry)

    def include(self, generation: int, step: int) -> bool:
        """Whether what `generation` saved of `step` is among them."""
        return any(
            generation <= entry.generation and entry.step <= step <= entry.last_step
            for entry in self._entries
        )


class MegatronSaves(Saves):
    """The checkpoints of a job with so many `workers`."""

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

    def is_discarded(self, generation: int, step: int) -> bool:
        """Whether a later generation took `step` again, which voids what this one kept of it."""
        return any(generation < later and step >= first for later, first in self._discarded_steps)

    def recall(self, journaled: Journaled) -> None:
        """Learn the checkpoints that the journal, the plans and the launcher name.

        Those of earlier starts count only if this start continues from --save, and only if they
        are older than what it loads.
        """
        rules, is_running = self._rules, bool(self._plans)
        continues = rules.saved is not None or rules.snapshot_on_disk is not None
        # A newer one of an earlier start has been taken back by the first plan of this one.
        known = [
            each
            for each in journaled_checkpoints(journaled)
            if (continues if each.step < rules.first_step else is_running)
        ]
        known += filter(None, (plan.checkpoint for plan in self._plans.values()))
        # A step has one folder, which its newest save has overwritten.
        by_step = {each.step: each for each in sorted(known)}
        # A job that is running may have given up the one that this controller found in --save.
        if rules.saved is not None and not (is_running and rules.saved.step in by_step):
            by_step[rules.saved.step] = rules.saved
        corrupt = CorruptSteps(journaled)
        for each in by_step.values():
            if not corrupt.include(each.generation, each.step):
                self.record_known(each)

    def record_step(self, report: StepDone, now: float) -> None:
        """A step is committed. Megatron decides by itself whether it saves that step."""
        self._interval.record_step(report)
        self._unfinalized = report.finalized or self._unfinalized

    def finalize_last(self, now: float) -> list[Effect]:
        """All ranks have stopped. If rank 0 did so between the reports of a step and of its
        checkpoint, that may be all that has the step."""
        finalized, self._unfinalized = self._unfinalized, None
        if finalized is None or self.is_discarded(*reversed(finalized.checkpoint)):
            return []
        return self.record(finalized, now)

    def _clean(self, before: CheckpointId | None = None) -> list[Effect]:
        return []

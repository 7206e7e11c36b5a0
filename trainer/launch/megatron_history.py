"""What a run's journal says of the checkpoints and snapshots in Megatron's --save.

Megatron's tracker names the checkpoint that was saved last. It does not know that a later check
found the weights in it corrupt, so the launcher asks the journal before the job starts.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from everstep.elastic.controller.megatron_saves import CorruptSteps, journaled_checkpoints
from everstep.elastic.protocol.journal.job import RestartEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.recovery import PlanEntry, TakenBackEntry
from everstep.elastic.protocol.journal.requests import UpdateAppliedEntry
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.run_files.lines import read_journal
from everstep.elastic.run_files.steps import is_void


class History:
    """The history of the run in `run_dir`, or of a new run. Raises OSError.

    `checkpoints` has the generation that saved each iteration last. `generation` is the newest one,
    and `first_iteration` the iteration after which the run first started. `update` has the id and
    the settings of the update that the run had last, if it had one.
    """

    def __init__(self, run_dir: Path | None = None) -> None:
        journaled = Journaled()
        starts: list[int] = []
        self.update: Mapping[str, Any] | None = None
        for entry in read_journal(run_dir) if run_dir else ():
            journaled.add(entry)
            match entry:
                case PlanEntry():
                    starts.append(entry.resume_step)
                case UpdateAppliedEntry():
                    self.update = {"id": entry.id, "settings": entry.settings}
                case RestartEntry():
                    self.update = entry.update or None
        self.checkpoints = {
            each.step + 1: each.generation for each in journaled_checkpoints(journaled)
        }
        taken_back = journaled.of(TakenBackEntry)
        generations = [entry.generation for entry in journaled.of(PlanEntry)]
        self.generation = max(generations + [entry.generation for entry in taken_back], default=0)
        self.first_iteration = starts[0] if starts else 0
        self._discarded_steps = tuple((entry.generation, entry.step) for entry in taken_back)
        self._corrupt = CorruptSteps(journaled)
        # The run may have started from a checkpoint that torchrun saved.
        self._loaded = set(starts)

    def is_corrupt(self, iteration: int) -> bool:
        """Whether the checkpoint of an iteration may have corrupt weights."""
        return self._corrupt.include(self.checkpoints.get(iteration, 0), iteration - 1)

    def sound_before(self, iteration: int) -> list[int]:
        """The earlier iterations of the run's present history that may have a sound checkpoint."""
        saved = {
            each
            for each, generation in self.checkpoints.items()
            if not is_void(generation, each - 1, self._discarded_steps)
        }
        known = saved | (self._loaded - self.checkpoints.keys())
        return [each for each in known if 0 < each < iteration and not self.is_corrupt(each)]

    def has_snapshot(self, snapshot: SnapshotId) -> bool:
        """Whether a snapshot is sound, and the run has not gone back to an earlier step since."""
        return not (is_void(*snapshot, self._discarded_steps) or self._corrupt.include(*snapshot))

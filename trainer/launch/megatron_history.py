"""What a run's journal says of the checkpoints and snapshots in Megatron's --save.

Megatron's tracker names the checkpoint that was saved last. It does not know that a later check
found the weights in it corrupt, so the launcher asks the journal before the job starts.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from everstep.elastic.controller.journal_entries import EntryId, entry_id
from everstep.elastic.controller.megatron_saves import CorruptSteps, journaled_checkpoints
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.run_files.lines import read_lines
from everstep.elastic.run_files.run_dir import JOURNAL
from everstep.elastic.run_files.steps import is_void


class History:
    """The history of the run in `run_dir`, or of a new run. Raises OSError.

    `checkpoints` has the generation that saved each iteration last. `generation` is the newest one,
    and `first_iteration` the iteration after which the run first started. `update` has the id and
    the settings of the update that the run had last, if it had one.
    """

    def __init__(self, run_dir: Path | None = None) -> None:
        ids: set[EntryId] = set()
        starts: list[int] = []
        self.update: dict[str, Any] | None = None
        lines = read_lines(run_dir / JOURNAL, dict[str, Any], lambda _: None) if run_dir else ()
        for _, entry in lines:
            if identity := entry_id(entry.get("event", ""), entry):
                ids.add(identity)
            if entry.get("event") == "plan":
                starts.append(entry["resume_step"])
            elif entry.get("event") == "update_applied":
                self.update = {"id": entry["id"], "settings": entry["settings"]}
            elif entry.get("event") == "restart":
                self.update = entry.get("update")
        self.checkpoints = {each.step + 1: each.generation for each in journaled_checkpoints(ids)}
        generations = (each[1] for each in ids if each[0] in ("plan", "taken_back"))
        self.generation: int = max(generations, default=0)
        self.first_iteration = starts[0] if starts else 0
        self._discarded_steps = tuple((each[1], each[2]) for each in ids if each[0] == "taken_back")
        self._corrupt = CorruptSteps(ids)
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

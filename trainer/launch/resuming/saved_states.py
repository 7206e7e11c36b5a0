"""The iterations in --save to which ``everstep rollback`` can return a run."""

from __future__ import annotations

from pathlib import Path

from everstep.elastic.checkpoint.last_load import read_last_load
from everstep.elastic.checkpoint.megatron_tracker import tracked_iteration
from everstep.elastic.checkpoint.paths import path_of
from everstep.elastic.snapshots.files import shards_on_disk
from everstep.trainer.config.megatron import LoadConfig, is_same_folder
from everstep.trainer.launch.resuming.history import History
from everstep.trainer.model.megatron_checkpoints import SNAPSHOT, looks_whole, stored_in


class SavedStates:
    """A run's checkpoints and snapshots in `save`, which may be "". Methods may raise OSError."""

    def __init__(self, save: str, load: LoadConfig, history: History) -> None:
        self._save = save
        self._load = load
        self._history = history

    def newest(self) -> int:
        """Return the highest iteration that has been saved, or 0."""
        return max([self._tracked(), *self._snapshots()])

    def newest_up_to(self, wanted: int) -> int:
        """Return the iteration to resume from, to keep at most `wanted`. Raises ValueError."""
        snapshots = self._snapshots()
        checkpoints = self.checkpoints()
        for iteration in sorted({*snapshots, *checkpoints}, reverse=True):
            if iteration <= wanted:
                if iteration in snapshots or looks_whole(checkpoints[iteration]):
                    return iteration
                raise ValueError(
                    f"--to {wanted}: {checkpoints[iteration]} is damaged. {self.choices()}"
                )
        # A mistyped number must not undo the whole run.
        if wanted == self.beginning():
            return wanted
        raise ValueError(f"--to {wanted}: No saved state is that old. {self.choices()}")

    def checkpoints(self) -> dict[int, Path]:
        """Return the directories of the checkpoints that may be loaded, by iteration."""
        tracked = self._tracked()
        bases = self._bases(tracked)
        return {
            each.iteration: each.folder
            for each in stored_in(path_of(self._save))
            if each.format != SNAPSHOT and each.is_complete and 0 < each.iteration <= tracked
            if not self._history.is_corrupt(each.iteration) and each.iteration not in bases
        }

    def beginning(self) -> int | None:
        """Return the iteration of the run's first start, unless it loaded that from --save."""
        load = self._load
        first = self._history.first_iteration
        is_from_save = is_same_folder(load.folder, self._save) and (first or load.finetune)
        return None if is_from_save else first

    def choices(self) -> str:
        """Return a sentence that lists the iterations."""
        if not self._save:
            return "The job has no --save, so it can only return to a snapshot in host memory."
        choices = {} if (first := self.beginning()) is None else {first: " (the run's start)"}
        choices |= dict.fromkeys(self._snapshots(), " (a snapshot)")
        choices |= dict.fromkeys(self.checkpoints(), "")
        listed = ", ".join(f"{number}{note}" for number, note in sorted(choices.items()))
        return f"Iterations to return to: {listed or 'none'}."

    def _tracked(self) -> int:
        """Return the iteration in the tracker, unless that is the base of a fine-tuning run."""
        load = self._load
        may_be_base = load.finetune and is_same_folder(load.folder, self._save)
        if may_be_base and not self._history.checkpoints:
            return 0
        return tracked_iteration(self._save) or max(self._history.checkpoints, default=0)

    def _bases(self, tracked: int) -> list[int]:
        """Return the other run's checkpoints that lie before a fine-tuning run's first save.

        Later ones may have been overwritten under torchrun, so the user may choose them.
        """
        history = self._history
        last = read_last_load(self._save) if self._save else None
        foreign = last.foreign if last else []
        unsaved = range(history.first_iteration, min(history.checkpoints, default=0))
        return [it for it in foreign if it in unsaved and history.is_foreign(it, foreign, tracked)]

    def _snapshots(self) -> set[int]:
        return {
            each.snapshot.step + 1
            for each in shards_on_disk(self._save)
            if len(each.ranks) == each.world_size and self._history.has_snapshot(each.snapshot)
        }

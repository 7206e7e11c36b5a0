"""A simulated --save that also has real, empty files, for the product's code that looks at it."""

from __future__ import annotations

from pathlib import Path

from clock import Clock
from sim_save import Files, SaveDirectory, Shard

from everstep.elastic.checkpoint.megatron_tracker import METADATA, TRACKER, folder_of
from everstep.elastic.checkpoint.skipped import set_aside
from everstep.elastic.controller.base.events import SnapshotsFound
from everstep.elastic.leader.save_location import SaveLocation
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.run_files.rollbacks import roll_back
from everstep.elastic.snapshots.files import remove_up_to, shard_name
from everstep.ntp.layout.ranges import Range


class SaveFiles(SaveDirectory):
    def __init__(self, clock: Clock, path: Path) -> None:
        super().__init__(clock)
        self.path = str(path)

    def begin_checkpoint(self, step: int) -> None:
        super().begin_checkpoint(step)
        folder_of(self.path, step + 1).mkdir(parents=True, exist_ok=True)

    def add_checkpoint(self, state: Shard) -> None:
        super().add_checkpoint(state)
        (folder_of(self.path, state.step + 1) / METADATA).touch()
        Path(self.path, TRACKER).write_text(str(state.step + 1))

    def add_shard(self, files: Files, rank: int, shard: Shard) -> None:
        super().add_shard(files, rank, shard)
        folder = Path(files.snapshot.folder_in(self.path))
        folder.mkdir(parents=True, exist_ok=True)
        (folder / shard_name(rank, files.world_size, str(files.start))).touch()

    def go_back_for(self, plan: Plan) -> None:
        """As rank 0 does once it has loaded the state of a plan."""
        first, stop = plan.resume_step, plan.megatron.abandoned
        abandoned = Range(first, stop) if stop > first else None
        roll_back(self.path, abandoned, plan.left_out, plan.generation)
        set_aside(self.path, first)
        self._forget_removed_snapshots()
        for saved in list(self.checkpoints):
            if not folder_of(self.path, saved + 1).exists():
                del self.checkpoints[saved]

    def remove_snapshots_up_to(self, step: int) -> None:
        """As rank 0 does once the checkpoint of `step` is complete."""
        remove_up_to(self.path, step)
        self._forget_removed_snapshots()

    def _forget_removed_snapshots(self) -> None:
        for files in list(self.snapshots):
            if not Path(files.snapshot.folder_in(self.path)).exists():
                del self.snapshots[files]

    async def _list(self) -> SnapshotsFound:
        return await SaveLocation(self.path).read()

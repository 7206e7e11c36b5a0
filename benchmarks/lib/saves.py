"""A rank that saves three times in one of the `benchmarks.lib.ways_to_save`, beside bare copies.

It saves a first time; again, when all buffers have been used; and once more with a pause for the
forward and backward of the next step, which only reads the state. Before each save there is a bare
copy of the same tensors, into memory that was used before. Before either one the state is updated,
so that the caches hold the same for both. What counts is how long the slowest rank stands still.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path

import torch
import torch.distributed as dist

from benchmarks.lib.common import BenchmarkError
from benchmarks.lib.rank_saver import WRITER_SECONDS, RankSaver, share_of
from benchmarks.lib.ranks import give
from benchmarks.lib.ways_to_save import EVERSTEP, OTHERS, Everstep, Way
from everstep.elastic.checkpoint.folder import Checkpoint, read_manifest
from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.ntp.layout.geometry import full_layout
from everstep.trainer.checkpoint.chunk_file import held_chunks, read_chunks
from everstep.trainer.checkpoint.saved_job import SlotState
from everstep.trainer.checkpoint.staging import new_memory
from everstep.trainer.checkpoint.writer import Writer
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.metadata import model_metadata
from everstep.trainer.step.shard_state import ShardState

STEP_SECONDS = 0.25
"""Forward and backward of a step, on a GPU, so they need no processor."""

PAUSES = {"first": 0.0, "later": 0.0, "beside a step": STEP_SECONDS}
"""Each save, and the seconds that the state stays as it is behind it."""

BEFORE_SECONDS = 0.5
"""Steps before the first save, in which all systems may prepare what they will."""


@dataclass(frozen=True, slots=True)
class Stall:
    """Seconds for which a save, and the bare copy before it, kept one rank from its next update."""

    bare: float
    save: float


@dataclass(frozen=True, slots=True)
class Saved:
    """What one rank did: its stalls by the names of `PAUSES`.

    Bytes are 0 where they are not measured, or counted by another rank.
    """

    stalls: dict[str, Stall]
    written: int = 0
    read: int = 0


def save_thrice(
    connection: Connection, rank: int, size: int, _address: str, payload: str, name: str
) -> None:
    """One rank: save in the way `name`, and give what was `Saved`."""
    config = RunConfig.model_validate_json(payload)
    # To be forked before this process has threads.
    writer = Writer(new_memory(), WRITER_SECONDS) if name == EVERSTEP else None
    torch.set_num_threads(1)
    location = Path(config.checkpoint.location)
    store = dist.FileStore(str(location / "store"), size)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=size)

    shape, parallel = model_metadata(config), config.parallel
    layout = full_layout(shape.counts, parallel.tensor, parallel.replicas)
    slot = layout.slots()[rank]
    state = ShardState(
        shape.tensors,
        layout.replica(slot.replica),
        slot.slot,
        torch.float32,
        torch.device("cpu"),
    )
    for flat in state.persistent:
        for placement in state.shards.placements:
            state.shards.tensor(flat, placement).normal_()
    held = SlotState(state.shards, state.persistent)
    share = share_of(config, layout, slot, held)
    if writer is not None:
        way: Way = Everstep(RankSaver(config, layout, slot, held, writer))
    else:
        tensors = {f"{chunk.name} {chunk.box}": chunk.values.clone() for chunk in share}
        way = OTHERS[name](tensors, location)

    stalls = _stalls(way, state, [chunk.values for chunk in share])
    if writer is None:
        return give(connection, Saved(stalls))
    folder = location / CheckpointId(len(PAUSES) - 1, 1).folder
    written = sum(file.stat().st_size for file in folder.iterdir()) if rank == 0 else 0
    # The other replicas get their state from the first one.
    read = _bytes_read(lambda: _restore(state, folder)) if slot.replica == 0 else 0
    give(connection, Saved(stalls, written, read))


def _stalls(way: Way, state: ShardState, share: list[torch.Tensor]) -> dict[str, Stall]:
    copies = [values.clone() for values in share]
    time.sleep(BEFORE_SECONDS)
    stalls = {}
    for number, (moment, pause) in enumerate(PAUSES.items()):
        _update(state)
        began = time.perf_counter()
        torch._foreach_copy_(copies, share)
        bare = time.perf_counter() - began

        _update(state)
        began = time.perf_counter()
        way.begin(number)
        begun = time.perf_counter()
        time.sleep(pause)
        resumed = time.perf_counter()
        way.wait_for_copy()
        stalls[moment] = Stall(bare, begun - began + time.perf_counter() - resumed)
        way.complete(number)
        dist.barrier()
    return stalls


def _update(state: ShardState) -> None:
    """Change the state, and return when all ranks have."""
    for flat in state.persistent:
        flat.neg_()
    dist.barrier()


def _restore(state: ShardState, folder: Path) -> None:
    """Read all that the slot holds, as `trainer.step.restoring` does, and check it."""
    expected = [flat.clone() for flat in state.persistent]
    for flat in state.persistent:
        flat.zero_()
    checkpoint = Checkpoint(str(folder.parent), read_manifest(str(folder)))
    read_chunks(checkpoint, held_chunks(state.shards, state.persistent))
    for flat, saved in zip(state.persistent, expected, strict=True):
        if not torch.equal(flat, saved):
            raise BenchmarkError(f"other values than were saved are in {folder}")


def _bytes_read(action: Callable[[], None]) -> int:
    """Bytes that this process reads from files while an action runs."""

    def so_far() -> int:
        return int(Path("/proc/self/io").read_text().split()[1])

    before = so_far()
    action()
    return so_far() - before

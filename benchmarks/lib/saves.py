"""A rank that saves three times with one of `benchmarks.lib.ways_to_save`, and times the stalls.

The first save is cold. The second save reuses the buffers. The third is followed by a pause for the
next step's forward and backward passes, which only read the state.

Before each save, the same tensors are copied into memory that was used before, as a baseline. The
state is updated before the copy and before the save, so both see the same caches. The result is the
stall of the slowest rank.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path

import torch
import torch.distributed as dist

from benchmarks.lib.rank_saver import WRITER_SECONDS, RankSaver, shard_of
from benchmarks.lib.ways_to_save import EVERSTEP, OTHERS, Everstep, Way
from everstep.elastic.checkpoint.folder import Checkpoint, read_manifest
from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.ntp.layout.geometry import full_layout
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.own_loop.metadata import model_metadata
from everstep.trainer.own_loop.checkpoint.saved_job import SlotState
from everstep.trainer.own_loop.checkpoint.staging import new_memory
from everstep.trainer.own_loop.checkpoint.writer import Writer
from everstep.trainer.own_loop.step.shard_state import ShardState
from everstep.trainer.selftest.commands import RunError
from everstep.trainer.selftest.ranks import give
from everstep.trainer.weights.own_loop.chunk_file import held_chunks, read_chunks

STEP_SECONDS = 0.25
"""Duration of a step's forward and backward passes. They run on a GPU, and need no CPU."""

PAUSES = {"first": 0.0, "later": 0.0, "overlapped": STEP_SECONDS}
"""For each save, the seconds after it during which the state stays unchanged."""

BEFORE_SECONDS = 0.5
"""Time before the first save, which every system may use to prepare."""


@dataclass(frozen=True, slots=True)
class Stall:
    """Seconds by which a save, and the baseline copy before it, delayed a rank's next update."""

    bare: float
    save: float


@dataclass(frozen=True, slots=True)
class Saved:
    """One rank's stalls, by the names in `PAUSES`, and the bytes that it wrote and read.

    Bytes are 0 if they are not measured, or are counted by another rank.
    """

    stalls: dict[str, Stall]
    written: int = 0
    read: int = 0


def save_thrice(
    connection: Connection, rank: int, size: int, _address: str, payload: str, name: str
) -> None:
    """Save three times on one rank with the method `name`, and report a `Saved`."""
    config = RunConfig.model_validate_json(payload)
    # The writer must be forked before this process has threads.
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
    share = shard_of(config, layout, slot, held)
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
    """Read the slot's whole state, as `trainer.own_loop.step.restoring` does, and check it."""
    expected = [flat.clone() for flat in state.persistent]
    for flat in state.persistent:
        flat.zero_()
    checkpoint = Checkpoint(str(folder.parent), read_manifest(str(folder)))
    read_chunks(checkpoint, held_chunks(state.shards, state.persistent))
    for flat, saved in zip(state.persistent, expected, strict=True):
        if not torch.equal(flat, saved):
            raise RunError(f"The values in {folder} differ from those that were saved.")


def _bytes_read(action: Callable[[], None]) -> int:
    """Return the bytes that this process reads from files while `action` runs."""

    def so_far() -> int:
        return int(Path("/proc/self/io").read_text().split()[1])

    before = so_far()
    action()
    return so_far() - before

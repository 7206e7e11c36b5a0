"""Simulated snapshot memory of an agent, and the --save directory of a job on Megatron's loop.

What a node holds is decided by the product's `HeldShards`. Simulated are the time that copies take
and the network that they cross. A shard has no tensors: it says after which step it was taken.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from sim_process import Body, Task

from everstep.elastic.protocol.messages import (
    SnapshotDamaged,
    SnapshotWritten,
    StepDone,
    WriteSnapshot,
)
from everstep.elastic.protocol.snapshots import HeldSnapshot, SnapshotId
from everstep.elastic.snapshots.held_shards import HeldShards, SlotId

if TYPE_CHECKING:
    from megatron_world import MegatronWorld
    from sim_agent import SimAgent


@dataclass(frozen=True, slots=True)
class Shard:
    """A rank's state after `step`. It has been wrong since the step `corrupt_since`, if any."""

    step: int
    corrupt_since: int | None = None
    unreported: tuple[StepDone, ...] = ()


@dataclass(slots=True)
class SaveDirectory:
    """The complete `checkpoints` by step, and the shards in each of the snapshots' `folders`."""

    checkpoints: dict[int, Shard] = field(default_factory=dict)
    folders: dict[str, dict[int, Shard]] = field(default_factory=dict)
    world_sizes: dict[str, int] = field(default_factory=dict)

    def snapshot_in(self, folder: str) -> list[Shard] | None:
        """All shards of a written snapshot; None unless it is complete."""
        shards = self.folders.get(folder, {})
        return list(shards.values()) if len(shards) == self.world_sizes.get(folder) else None

    def newest_step(self) -> int:
        """The last step that can be loaded from here; -1: none."""
        written = (shards[0].step for name in self.folders if (shards := self.snapshot_in(name)))
        return max((*self.checkpoints, *written), default=-1)


class SimMemory:
    """In place of `SnapshotServer`, for one life of the agent of `host`.

    `damaged` are the shards whose bits have changed, which only a reader finds out.
    """

    refused = 0

    def __init__(
        self, host: SimAgent, notify: Callable[[SnapshotDamaged | SnapshotWritten], None]
    ) -> None:
        self.node, self.process = host.node, host.process
        self.shards: HeldShards[Shard] = HeldShards()
        self.damaged: set[tuple[SnapshotId, int]] = set()
        self.address = ""
        self._host, self._notify = host, notify
        self._world: MegatronWorld = host.world
        self._is_closed = False

    @property
    def is_gone(self) -> bool:
        """Whether it has ended with the life of its agent."""
        return self._is_closed or self.process.dead

    def start(self, host: str) -> str:
        self.address = f"node{self.node}:{self._host.life}"
        self._world.memories[self.address] = self
        return self.address

    def fence(self, generation: int) -> tuple[HeldSnapshot, ...]:
        return self.shards.fence(generation)

    def keep(self, generation: int, *kept: SnapshotId | None) -> None:
        self.shards.keep(generation, *kept)

    def write(self, order: WriteSnapshot) -> None:
        Task(self.process, self._write(order)).start()

    def close(self) -> None:
        self._is_closed = True

    def clear(self, slot: SlotId) -> None:
        """A slot is about to be overwritten. Raises Refused."""
        self._world.oracle.overwrites(self, slot)
        self.shards.clear(slot)

    def read(self, snapshot: SnapshotId, rank: int) -> Shard | None:
        """A shard, unless it is not here or turns out to be damaged."""
        shard = None if self.is_gone else self.shards.find(snapshot, rank)
        if shard is None or (snapshot, rank) not in self.damaged:
            return shard
        self.shards.drop(snapshot, rank)
        self.process.call(self._notify, SnapshotDamaged(self.node, snapshot, rank))
        return None

    def _write(self, order: WriteSnapshot) -> Body:
        save, problem = self._world.save, ""
        self._world.injector.happened("writing")
        for rank in (rank for rank, node in enumerate(order.writers) if node == self.node):
            yield self.process.sleep(self._world.clock.delay(2.0))
            if (shard := self.read(order.snapshot, rank)) is None:
                problem = f"it has no sound shard of rank {rank}"
                break
            save.world_sizes[order.folder] = len(order.writers)
            save.folders.setdefault(order.folder, {})[rank] = shard
        if not self.is_gone:
            self._notify(SnapshotWritten(self.node, order.snapshot, problem))

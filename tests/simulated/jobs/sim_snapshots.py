"""The simulated snapshot memory of an agent.

What a node holds is decided by the product's `HeldShards`. Simulated are the time that copies take
and the network that they cross. A shard has no tensors: it says after which step it was taken.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from sim_process import Body, Task
from sim_save import Files, Shard

from everstep.elastic.protocol.messages import (
    SnapshotDamaged,
    SnapshotWritten,
    WriteSnapshot,
)
from everstep.elastic.protocol.snapshots import HeldSnapshot, SnapshotId
from everstep.elastic.snapshots.held_shards import HeldShards, SlotId

if TYPE_CHECKING:
    from sim_agent import SimAgent
    from world import World


class SimMemory:
    """In place of `SnapshotServer`, for one agent process on `host`.

    `damaged` are the shards whose bits have changed, which only a reader finds out.
    """

    refused = 0

    def __init__(self, host: SimAgent, notify: Callable[[SnapshotDamaged], None]) -> None:
        self.node, self.process = host.node, host.process
        self.shards: HeldShards[Shard] = HeldShards(lambda shard: shard.unreported)
        self.damaged: set[tuple[SnapshotId, int]] = set()
        self.own_slots: set[SlotId] = set()
        self.address = ""
        self._notify = notify
        self._world: World = host.world
        self._is_closed = False

    @property
    def is_gone(self) -> bool:
        """Whether it has ended with its agent."""
        return self._is_closed or self.process.dead

    def start(self, host: str) -> str:
        self.address = f"memory{self.node}:{len(self._world.memories)}"
        self._world.memories[self.address] = self
        return self.address

    def fence(self, generation: int) -> tuple[HeldSnapshot, ...]:
        return self.shards.fence(generation)

    def keep(self, generation: int, *kept: SnapshotId | None) -> None:
        self.shards.keep(generation, *kept)

    def freeze(self) -> tuple[HeldSnapshot, ...]:
        return self.shards.freeze()

    def is_fenced(self, generation: int) -> bool:
        return self.is_gone or generation < self.shards.generation

    def needed(self, *, with_backups: bool) -> tuple[HeldSnapshot, ...]:
        return self.shards.needed(lambda slot, _: with_backups or slot in self.own_slots)

    def write(self, order: WriteSnapshot, done: Callable[[SnapshotWritten], None]) -> None:
        Task(self.process, self._write(order, done)).start()

    def close(self) -> None:
        self._is_closed = True

    def clear(self, slot: SlotId) -> None:
        """A slot is about to be overwritten. Raises Refused."""
        self._world.oracle.snapshots.overwrites(self, slot)
        self.shards.clear(slot)

    def add(self, slot: SlotId, world_size: int, shard: Shard) -> None:
        """A shard has arrived in a slot. Raises Refused."""
        self.shards.add(slot, shard.step, world_size, shard)
        self._world.oracle.snapshots.arrives(slot, shard.step)

    def read(self, snapshot: SnapshotId, rank: int) -> Shard | None:
        """A shard, unless it is not here or turns out to be damaged."""
        shard = None if self.is_gone else self.shards.find(snapshot, rank)
        if shard is None or (snapshot, rank) not in self.damaged:
            return shard
        self.shards.drop(snapshot, rank)
        self.process.call(self._notify, SnapshotDamaged(self.node, snapshot, rank))
        return None

    def _write(self, order: WriteSnapshot, done: Callable[[SnapshotWritten], None]) -> Body:
        save, problem = self._world.save, ""
        files = Files(save.start, order.snapshot, len(order.writers))
        ranks = [rank for rank, node in enumerate(order.writers) if node == self.node]
        self._world.injector.happened("writing")
        # The ranks may release a shard during its write, but cannot overwrite it.
        held = {rank: self.shards.find(order.snapshot, rank) for rank in ranks}
        for rank in ranks:
            if rank in save.snapshots.get(files, ()):
                continue
            yield self.process.sleep(self._world.clock.delay(4.0 / max(2, len(ranks))))
            if error := (yield from save.access(self.process, writes=True)):
                problem = error
            elif held[rank] is None or (order.snapshot, rank) in self.damaged:
                self.read(order.snapshot, rank)
                problem = f"it has no sound shard of rank {rank}"
            else:
                save.add_shard(files, rank, held[rank])
        if not self.is_gone:
            done(SnapshotWritten(self.node, order.snapshot, problem))

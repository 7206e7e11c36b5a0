"""The oracle's checks of the snapshots in the agents' memory.

- A snapshot is committed only when each shard is on its node and on the buddy node.
- The committed snapshot is never overwritten, nor a local copy before all ranks have a newer one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from sim_snapshots import SimMemory
from sim_store import SimChange

from everstep.elastic.protocol.messages import AgentRecord, Leave
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.snapshots.commits import LOCAL_SLOTS
from everstep.elastic.snapshots.held_shards import SlotId

if TYPE_CHECKING:
    from world import World


class SnapshotOracle:
    """Knows which snapshot is committed, and which memories are to hold it."""

    def __init__(self, world: World, plans: dict[int, Plan]) -> None:
        self.committed: SnapshotId | None = None
        """The newest committed one, unless a plan has loaded something else since."""
        self.addresses: dict[tuple[int, int], str] = {}
        """The memory of each life of each node."""
        self.dismissed: set[str] = set()
        """The memories whose nodes a leader has let go."""
        self._world, self._clock, self._plans = world, world.clock, plans
        self._loaded_from: dict[SnapshotId, list[list[SimMemory]]] = {}
        self._given_up: set[str] = set()
        self._newest_copies: dict[tuple[int, int], int] = {}
        """The newest step of which an agent has got a shard, by generation and rank."""

    def observe(self, change: SimChange, before: Any) -> None:
        """A write to the store."""
        match change.value:
            case None if isinstance(before, AgentRecord):
                self._given_up.add(before.snapshots)
            case AgentRecord() as record:
                self.addresses[record.node, record.life] = record.snapshots
            case Leave(node, life):
                self.dismissed.add(self.addresses[node, life])

    def _holders(self, snapshot: SnapshotId) -> list[list[SimMemory]]:
        """The memories that are to have each rank's shard."""
        if snapshot in self._loaded_from:
            return self._loaded_from[snapshot]
        plan = self._plans[snapshot.generation]
        servers, buddies = plan.megatron.servers, plan.megatron.buddies
        by_rank = sorted(plan.whole_placement, key=lambda each: plan.megatron_rank(each.coordinate))
        nodes = (member.device.node for _, member in by_rank)
        return [[self._world.memories[servers[n]] for n in (m, buddies.get(m, m))] for m in nodes]

    def commits(self, snapshot: SnapshotId) -> None:
        """A rank takes a snapshot for committed."""
        is_new = self.committed is None or snapshot > self.committed
        if not is_new or snapshot.generation < max(self._plans):
            return
        self._clock.log("%s is committed", snapshot)
        self.committed = snapshot
        servers = self._plans[snapshot.generation].megatron.servers
        has_agent = self._world.oracle.avoidance.has_agent
        self._given_up -= {servers[node] for node in servers if has_agent(node)}
        for rank, memories in enumerate(self._holders(snapshot)):
            for memory in memories:
                self._clock.check(
                    memory.shards.find(snapshot, rank) is not None,
                    "%s is committed, but node %d lacks the shard of rank %d",
                    *(snapshot, memory.node, rank),
                )

    def commits_loaded(self, plan: Plan) -> None:
        """A rank takes the loaded snapshot for committed, with the copies that it has."""
        loaded, servers = plan.megatron.restore, plan.megatron.servers
        is_new = self.committed is None or loaded > self.committed
        if is_new and plan.megatron.holders and plan.generation == max(self._plans):
            self.committed, memories = loaded, self._world.memories
            self._loaded_from = {
                loaded: [[memories[servers[n]] for n in nodes] for nodes in plan.megatron.holders]
            }

    def arrives(self, slot: SlotId, step: int) -> None:
        """An agent has got a shard."""
        writer = slot.generation, slot.rank
        self._newest_copies[writer] = max(step, self._newest_copies.get(writer, -1))

    def overwrites(self, memory: SimMemory, slot: SlotId) -> None:
        """A writer is about to use a slot again."""
        if memory.node not in self._plans[max(self._plans)].megatron.servers:
            # A dropped node may still count a vote of its old plan, which `commits` ignores.
            return
        held = memory.shards._held.get(slot)
        is_committed = held is not None and held.snapshot == self.committed
        self._clock.check(not is_committed, "the committed snapshot is overwritten in %s", slot)
        if held is not None and slot.number in LOCAL_SLOTS:
            ranks = range(held.world_size)
            newest = min(self._newest_copies.get((slot.generation, it), -1) for it in ranks)
            says = "the local copy in %s is overwritten before all ranks have a newer one"
            self._clock.check(newest > held.snapshot.step, says, slot)

    def is_lost(self, snapshot: SnapshotId) -> bool:
        """Whether both copies of some shard were lost, and not by the controller's choice."""

        def has_lost(memory: SimMemory, rank: int) -> bool:
            is_gone = memory.is_gone or memory.address in self._given_up
            is_damaged = (snapshot, rank) in memory.damaged
            return is_damaged or (is_gone and memory.address not in self.dismissed)

        holders = enumerate(self._holders(snapshot))
        return any(all(has_lost(each, rank) for each in memories) for rank, memories in holders)

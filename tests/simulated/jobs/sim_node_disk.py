"""The simulated disks of the nodes, with their node-local checkpoints.

A disk outlives the agent and the workers of its node, and may be lost. Reads go through the node's
agent, so they need a live agent.
"""

from __future__ import annotations

import asyncio
from random import Random
from typing import TYPE_CHECKING

from pieces import Values
from sim_location import Folder

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.checkpoint.node_local import CheckpointSource, LocalCheckpoint
from everstep.elastic.protocol.messages import RemoveOld
from everstep.elastic.protocol.plan import Plan

if TYPE_CHECKING:
    from sim_agent import SimAgent

SHARD_BYTES = 25


class SimNodeDisk:
    """The disk of a node; also in place of `NodeDisk`, for each life of its agent."""

    def __init__(self, host: SimAgent) -> None:
        self.folders: dict[CheckpointId, Folder] = {}
        self._host = host
        # Of its own, so that a run is the same with and without it up to its effects.
        self.rng = Random(f"{host.world.clock.seed} disk {host.node}")

    def lose(self) -> None:
        """Everything is gone."""
        self._host.world.clock.log("node %d loses its disk", self._host.node)
        self.folders.clear()

    def values(
        self, checkpoint: CheckpointId, source: CheckpointSource, stage: int
    ) -> Values | None:
        """What the shards of a source have of a stage; None: they cannot be read."""
        folder = self.folders.get(checkpoint)
        if self._host.process.dead or folder is None or folder.is_damaged:
            return None
        shards = {str(place): (place, shard) for place, shard in folder.shards.items()}
        if not shards.keys() >= set(source.shares):
            return None
        return {
            piece: value
            for place, shard in (shards[name] for name in source.shares)
            if place.stage == stage
            for piece, value in shard.values.items()
        }

    # What the agent does there.

    async def serve(self, host: str) -> str:
        return str(self._host.node)

    async def list(self) -> tuple[LocalCheckpoint, ...]:
        await asyncio.sleep(0.1 * self.rng.random())
        return tuple(
            LocalCheckpoint(
                each,
                f"node{self._host.node}/{each.folder}",
                tuple(sorted(map(str, folder.shards))),
                len(folder.manifest),
                SHARD_BYTES * len(folder.shards),
                folder.next_sample,
            )
            for each, folder in self.folders.items()
            if folder.manifest is not None
        )

    async def remove(self, order: RemoveOld) -> None:
        await asyncio.sleep(0.1 * self.rng.random())
        clock = self._host.world.clock
        for each in [each for each in self.folders if each.precedes(order.before)]:
            if each not in order.kept:
                writing = [
                    w.member for w in self._host.workers() if w.writer.writes == (Tier.LOCAL, each)
                ]
                clock.check(not writing, "%s is removed while %s write", each.folder, writing)
                del self.folders[each]

    async def close(self) -> None:
        """It stays."""


def saved_values(
    disks: dict[str, SimNodeDisk], plan: Plan, checkpoint: CheckpointId, stage: int
) -> Values | None:
    """What the disks have of a stage, from where the plan says; None: it cannot be read."""
    values: Values = {}
    for source in plan.sources:
        found = disks[source.address].values(checkpoint, source, stage)
        if found is None:
            return None
        values |= found
    return values

"""The checkpoint writer process of a simulated worker.

Like `trainer.own_loop.checkpoint.writer`, it carries out one order at a time, and each order takes
time. The writer ends with its worker at the latest, and leaves an unfinished write as it is.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from sim_location import Folder, LocationTrouble, Shard

from everstep.elastic.checkpoint.manifest import CheckpointId, Tier
from everstep.elastic.protocol.messages import (
    Finalize,
    Finalized,
    SaveFailed,
    SaveReport,
    ShardWritten,
)
from everstep.elastic.protocol.plan import Plan

if TYPE_CHECKING:
    from sim_worker import SimWorker


DISK_FAILS = {Tier.SHARED: 0.0, Tier.LOCAL: 0.02}
"""How often a write fails although nothing is wrong with the location."""


@dataclass(frozen=True, slots=True, eq=False)
class _Order:
    """Write a shard, or a manifest, for a tier: `end` does it, and returns what is reported."""

    checkpoint: CheckpointId
    tier: Tier
    is_shard: bool
    end: Callable[[], SaveReport]


class SimWriter:
    """The writer of one worker."""

    def __init__(self, worker: SimWorker) -> None:
        self._worker = worker
        self._clock = worker.clock
        self._location = worker.world.location
        self._disk = worker.world.agents[worker.member.device.node].disk
        self._orders: deque[_Order] = deque()

    @property
    def busy(self) -> bool:
        """Whether a shard is not written yet."""
        return any(order.is_shard for order in self._orders)

    @property
    def writes(self) -> tuple[Tier, CheckpointId] | None:
        """Into whose folder it writes now, and in which tier."""
        return (self._orders[0].tier, self._orders[0].checkpoint) if self._orders else None

    def save(self, checkpoint: CheckpointId, tiers: frozenset[Tier]) -> None:
        """Copy the worker's values, and write them once the writer is free: to the disk of the
        node, if it is used, and from there to the location, if that is due."""
        worker = self._worker
        shard = Shard(worker.machine.session.committed, checkpoint.generation, dict(worker.values))
        place = worker.held_at
        if worker.world.checkpoints.local.directory is not None:
            tiers |= {Tier.LOCAL}
        for tier in sorted(tiers):

            def end(tier: Tier = tier) -> SaveReport:
                self._folder(tier, checkpoint).shards[place] = shard
                return ShardWritten(checkpoint, worker.member, 25, 3, 0.01, 0.5, tier)

            self._add(_Order(checkpoint, tier, True, end))

    def finalize(self, plan: Plan, finalize: Finalize) -> None:
        """Write the manifest, which names the shards of all places."""
        worker, checkpoint, tier = self._worker, finalize.checkpoint, finalize.tier

        def end() -> SaveReport:
            # A node that was cut off may get the order long after the leader has given it up.
            if tier is Tier.SHARED and checkpoint not in self._location.folders:
                return SaveFailed(checkpoint, worker.member, "no such directory", tier)
            folder = self._folder(tier, checkpoint)
            folder.manifest = frozenset(place for place, _ in plan.placement)
            folder.next_sample = finalize.next_sample
            if tier is Tier.SHARED:
                folder.is_damaged = self._location.rng.random() < 0.1
                worker.oracle.saves.finalized(checkpoint)
            else:
                folder.is_damaged = self._disk.rng.random() < 0.1
            return Finalized(checkpoint, worker.member, 100, tier)

        self._add(_Order(checkpoint, tier, False, end))

    def _folder(self, tier: Tier, checkpoint: CheckpointId) -> Folder:
        store = self._location if tier is Tier.SHARED else self._disk
        return store.folders.setdefault(checkpoint, Folder())

    def drop(self) -> None:
        """Give up the shards, and what waits. A manifest that is being written appears."""
        self._orders = deque(order for order in list(self._orders)[:1] if not order.is_shard)

    def _add(self, order: _Order) -> None:
        self._orders.append(order)
        if len(self._orders) == 1:
            self._begin(order)

    def _begin(self, order: _Order) -> None:
        self._worker.world.injector.happened("saving" if order.is_shard else "finalizing")
        if order.is_shard:
            # What is there until it is whole is not a shard.
            self._folder(order.tier, order.checkpoint)
        seconds = 0.3 * self._disk.rng.random()
        if order.tier is Tier.SHARED:
            seconds = self._location.write_seconds()
        self._clock.after(seconds, self._try, order)

    def _try(self, order: _Order) -> None:
        if self._worker.dead or not self._orders or self._orders[0] is not order:
            return
        trouble = self._location.trouble if order.tier is Tier.SHARED else None
        if trouble is LocationTrouble.HANGS:
            self._clock.after(0.5, self._try, order)
            return
        if trouble is LocationTrouble.FULL or self._disk.rng.random() < DISK_FAILS[order.tier]:
            report: SaveReport = SaveFailed(
                order.checkpoint, self._worker.member, "disk full", order.tier
            )
        else:
            report = order.end()
        self._worker.process.call(self._worker.link.send, report)
        self._orders.popleft()
        if self._orders:
            self._begin(self._orders[0])

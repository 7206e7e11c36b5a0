"""Estimates of the optimizer state that moves when a plan reshards the optimizer. Pure.

The estimates are for the journal and for forecasts. They treat shard k of n as the k-th of n equal
segments of each sharding unit (atom), whereas DDP shards whole buckets.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.ntp.layout.atoms import AtomSizes
from everstep.ntp.layout.geometry import SlotRef
from everstep.ntp.layout.optimizer_shards import OptimizerShard
from everstep.ntp.layout.ranges import common
from everstep.trainer.own_loop.planning.shard_moves import Recut, parts_by_replica, shard_fraction


def recut_transfers(
    plan: OwnLoopPlan, stage: int, sizes: AtomSizes
) -> Iterator[tuple[SlotRef, SlotRef, int]]:
    """Yield the sender, receiver and element count of each optimizer state transfer in a stage."""
    if not plan.recuts:
        return
    recut, places, count = Recut(plan, stage), plan.survivors(stage), len(plan.source_holders) or 1
    for rank, (_, _, _, part) in recut.after.items():
        new = part or OptimizerShard(0, 1)
        near = range(new.number * count // new.count, -(-(new.number + 1) * count // new.count))
        for source, _, atoms in recut.moves_to(rank, near):
            cut = sum(sizes.of(axis) * len(run) for axis, runs in atoms.items() for run in runs)
            elements = round(cut * _overlap(source.part, part)) + sizes.replicated * (None in atoms)
            if elements and source.rank != rank:
                yield places[source.rank], plan.placement[rank].coordinate.slot_ref, elements


def recut_elements(plan: OwnLoopPlan, sizes: Sequence[AtomSizes]) -> int:
    """Return the number of parameters whose state is sent when the optimizer is resharded.

    `sizes` has the parameter counts of each pipeline stage. A worker that moves to another rank is
    assumed to receive all its state. To keep recoveries fast, only the TP ranks of replicas that
    changed are inspected.
    """
    if plan.source_layout is None or not plan.recuts:
        return 0
    old = {replica.replica: replica.shards for replica in plan.source_layout.replicas}
    had = parts_by_replica(plan.source_layout, plan.source_holders)
    has = parts_by_replica(plan.layout, plan.holders)
    new = {*plan.newcomers, *(member for _, member in plan.movers)}
    arrived = {place for place, member in plan.placement if member in new} if new else set()
    changed = {place.replica for place in arrived}
    whole = sum(
        stage_sizes.of(axis) * base_shards[-1].stop
        for axis, base_shards in plan.layout.base_shards
        for stage_sizes in sizes
    )
    moved = float(sum(sizes[place.stage].replicated for place in arrived))
    for replica in plan.layout.replicas:
        number, kept = replica.replica, whole
        overlap = _overlap(had[number], has[number]) if number in old else 0
        if overlap and (number in changed or old[number] != replica.shards):
            kept = sum(
                sizes[place.stage].of(axis.axis) * len(run)
                for place, _ in plan.rows[number]
                if place not in arrived
                for axis in replica.shards.axes
                for run in common(axis.owned[place.slot], old[number].owned(axis.axis, place.slot))
            )
        moved += shard_fraction(has[number]) * whole - overlap * kept
    return round(moved)


def _overlap(first: OptimizerShard | None, second: OptimizerShard | None) -> float:
    """Return the overlap of two optimizer shards, as a fraction of the whole optimizer state."""
    one, other = first or OptimizerShard(0, 1), second or OptimizerShard(0, 1)
    start = max(one.number / one.count, other.number / other.count)
    stop = min(1, (one.number + 1) / one.count, (other.number + 1) / other.count)
    return max(0, stop - start)

"""Builds layouts and moves slot by slot, for benchmarks and tests that have no planner."""

from collections.abc import Iterable
from dataclasses import replace

from everstep.ntp.layout.atoms import AtomSizes, Axis
from everstep.ntp.layout.geometry import ParallelLayout, ShardMap, SlotRef, with_active
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.ranges import Range, common
from everstep.ntp.layout.reshard_plan import Move, ReshardPlan, move_order
from everstep.trainer.own_loop.planning.reshard_planner import ReshardPlanner, owned_by
from everstep.trainer.own_loop.planning.senders import Living


def vacate(layout: ParallelLayout, slot: SlotRef) -> ParallelLayout:
    """Return the layout after `slot` lost its device. Its atoms go to the replica's other slots.

    Raises ValueError if the slot is not active, or is its replica's last active slot.
    """
    active = layout.replica(slot.replica).active
    if slot.slot not in active:
        raise ValueError(f"{slot} is not active; replica {slot.replica} has slots {active}")
    if len(active) == 1:
        raise ValueError(f"{slot} is the last slot of its replica; drop the replica instead")
    return _with_replica_active(layout, slot.replica, tuple(s for s in active if s != slot.slot))


def heal(layout: ParallelLayout, slot: SlotRef) -> ParallelLayout:
    """Return the layout after `slot` got a device again, and took back its base shard.

    Raises ValueError if the slot is already active, or is not in this layout.
    """
    active = layout.replica(slot.replica).active
    if slot.slot in active:
        raise ValueError(f"{slot} is active already; only a vacant slot can heal")
    return _with_replica_active(layout, slot.replica, tuple(sorted((*active, slot.slot))))


def _with_replica_active(
    layout: ParallelLayout, number: int, active: tuple[int, ...]
) -> ParallelLayout:
    return replace(
        layout,
        replicas=tuple(
            with_active(replica, active) if replica.replica == number else replica
            for replica in layout.replicas
        ),
    )


def places(layout: ParallelLayout, stages: int) -> tuple[Coordinate, ...]:
    """Return the coordinates of all workers, by global rank. All stages have the same layout."""
    return tuple(
        Coordinate(replica.replica, stage, slot)
        for replica in layout.replicas
        for stage in range(stages)
        for slot in replica.active
    )


def plan_reshard(
    source: ParallelLayout,
    target: ParallelLayout,
    holders: frozenset[SlotRef],
    sizes: AtomSizes,
) -> ReshardPlan:
    """Return the moves that turn the surviving state of `source` into `target`.

    `holders` are the slots of `source` whose process is alive and has its state. Any other target
    slot starts empty. `sizes` weighs the axes when the senders' load is balanced.

    Raises NoHolder if state is lost, and ValueError if the layouts and holders do not match.
    """
    return ReshardPlanner(source, target, sizes).plan(by_replica(source, holders))


def by_replica(source: ParallelLayout, holders: Iterable[SlotRef]) -> Living:
    """Group the slots in `holders` by the replicas of `source`."""
    slots: dict[int, set[int]] = {replica.replica: set() for replica in source.replicas}
    for number, slot in holders:
        slots.setdefault(number, set()).add(slot)
    return {number: frozenset(alive) for number, alive in slots.items()}


def inverse(plan: ReshardPlan) -> ReshardPlan:
    """Return the plan with the source and target of every move swapped."""
    swapped = (Move(move.axis, move.atoms, move.target, move.source) for move in plan.moves)
    return ReshardPlan(tuple(sorted(swapped, key=move_order)))


def kept_ranges(
    source: ParallelLayout, target: ParallelLayout, slot: SlotRef
) -> tuple[tuple[Axis, Range], ...]:
    """Return the ranges that a surviving `slot` owns in both layouts.

    The ranges are ordered by axis and start, and each lies inside one owned range of either layout.
    """
    return tuple(
        (axis, atoms)
        for axis, _ in target.base_shards
        for atoms in common(owned_by(source, axis, slot), owned_by(target, axis, slot))
    )


def offset_of(shards: ShardMap, axis: Axis, slot: int, atom_range: Range) -> int:
    """Return the local atom index at which `atom_range` begins in the slot's tensors.

    Raises ValueError if the range does not lie inside one owned range: only then is it one
    slice of the local tensor.
    """
    offset = 0
    for piece in shards.owned(axis, slot):
        if piece.contains(atom_range):
            return offset + atom_range.start - piece.start
        offset += len(piece)
    raise ValueError(
        f"{axis} {atom_range} is not inside one range of slot {slot}, which owns "
        f"{shards.owned(axis, slot)}; cut it at those bounds first"
    )

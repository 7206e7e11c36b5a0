"""Layouts and moves made slot by slot, for benchmarks and tests, which have no planner."""

from collections.abc import Iterable
from dataclasses import replace

from everstep.ntp.layout.atoms import AtomSizes, Axis
from everstep.ntp.layout.geometry import ParallelLayout, ShardMap, SlotRef, with_active
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.ranges import Range, common
from everstep.ntp.reshard.plan import Move, ReshardPlan, ReshardPlanner, move_order, owned_by
from everstep.ntp.reshard.senders import Living


def vacate(layout: ParallelLayout, slot: SlotRef) -> ParallelLayout:
    """The layout after `slot` lost its device: its atoms go to its replica's other slots.

    Raises ValueError if it is not active, or is its replica's last active slot.
    """
    active = layout.replica(slot.replica).active
    if slot.slot not in active:
        raise ValueError(f"{slot} is not active; replica {slot.replica} has slots {active}")
    if len(active) == 1:
        raise ValueError(f"{slot} is the last slot of its replica; drop the replica instead")
    return _with_replica_active(layout, slot.replica, tuple(s for s in active if s != slot.slot))


def heal(layout: ParallelLayout, slot: SlotRef) -> ParallelLayout:
    """The layout after `slot` got a device again: it takes its home back.

    Raises ValueError if it is active already, or no slot of this layout.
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
    """All places that a worker fills, by rank of the world. All stages have the same layout."""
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
    """The moves that turn the living state of `source` into `target`.

    `holders` are the slots of `source` whose process is alive and has its state; a target slot that
    is not among them starts from nothing. `sizes` weighs the axes in the balance of elements sent.
    Raises NoHolder if state is lost, ValueError if the layouts or holders do not belong together.
    """
    return ReshardPlanner(source, target, sizes).plan(by_replica(source, holders))


def by_replica(source: ParallelLayout, holders: Iterable[SlotRef]) -> Living:
    """The slots in `holders` of each replica of `source`."""
    slots: dict[int, set[int]] = {replica.replica: set() for replica in source.replicas}
    for number, slot in holders:
        slots.setdefault(number, set()).add(slot)
    return {number: frozenset(alive) for number, alive in slots.items()}


def inverse(plan: ReshardPlan) -> ReshardPlan:
    """The plan with the two ends of every move swapped."""
    swapped = (Move(move.axis, move.atoms, move.target, move.source) for move in plan.moves)
    return ReshardPlan(tuple(sorted(swapped, key=move_order)))


def kept_ranges(
    source: ParallelLayout, target: ParallelLayout, slot: SlotRef
) -> tuple[tuple[Axis, Range], ...]:
    """Ranges that a surviving `slot` owns in both layouts.

    Ordered by axis and start; each lies inside one owned range of either layout.
    """
    return tuple(
        (axis, atoms)
        for axis, _ in target.homes
        for atoms in common(owned_by(source, axis, slot), owned_by(target, axis, slot))
    )


def offset_of(shards: ShardMap, axis: Axis, slot: int, atom_range: Range) -> int:
    """Local index, in atoms, at which `atom_range` begins in the slot's tensors.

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

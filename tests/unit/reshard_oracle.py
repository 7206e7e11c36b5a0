"""A slow check that a reshard plan gives every slot exactly the atoms that it should own."""

from __future__ import annotations

from collections import defaultdict

from benchmarks.lib.layouts import by_replica
from everstep.ntp.layout.atoms import Axis
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef
from everstep.ntp.layout.ranges import Range, common, merged
from everstep.ntp.layout.reshard_plan import ReshardPlan
from everstep.trainer.own_loop.planning.reshard_planner import _check_living, _stays


def check_reshard(
    plan: ReshardPlan,
    source: ParallelLayout,
    target: ParallelLayout,
    holders: frozenset[SlotRef],
) -> None:
    """Raises ValueError unless every target slot ends with exactly what it is to own.

    That is: kept and received ranges make up each owned range once, every sender is alive and holds
    what it sends, and each fresh slot receives the replicated tensors once and no other slot does.
    """
    living = by_replica(source, holders)
    _check_living(source, target, living)
    old = {replica.replica: replica for replica in source.replicas}
    new = {replica.replica: replica for replica in target.replicas}
    received: dict[int, dict[tuple[int, Axis], list[Range]]] = defaultdict(dict)
    fresh: list[SlotRef] = []
    for move in plan.moves:
        if move.source not in holders or move.source == move.target:
            raise ValueError(f"{move}: its source is not another living process; plan again")
        if move.axis is None or move.atoms is None:
            fresh.append(move.target)
            continue
        for replicas, end in ((old, move.source), (new, move.target)):
            replica = replicas.get(end.replica)
            owned = replica.shards.owned(move.axis, end.slot) if replica else ()
            if not any(piece.contains(move.atoms) for piece in owned):
                raise ValueError(f"{move}: its atoms are not in one range of {end}; plan again")
        place = move.target.slot, move.axis
        received[move.target.replica].setdefault(place, []).append(move.atoms)
    empty = [
        SlotRef(number, slot)
        for number, replica in new.items()
        for slot in replica.active
        if slot not in living.get(number, ())
    ]
    if sorted(fresh) != empty:
        raise ValueError(
            f"replicated tensors go to {fresh}, not once to each fresh slot; plan again"
        )
    for number, replica in new.items():
        before, alive = old.get(number), living.get(number, frozenset())
        if _stays(before, replica, alive) and number not in received:
            continue
        for shards in replica.shards.axes:
            for slot, owned in enumerate(shards.owned):
                had = before.shards.owned(shards.axis, slot) if before and slot in alive else ()
                gained = received[number].get((slot, shards.axis), [])
                if owned == had and not gained:
                    continue
                have = [*common(had, owned), *gained]
                if merged(have) != merged(owned):
                    raise ValueError(
                        f"{SlotRef(number, slot)} would end with {shards.axis} {sorted(have)} "
                        f"instead of {owned}; plan again"
                    )

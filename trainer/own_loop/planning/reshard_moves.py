"""The transfers of shards between workers when the layout changes. Pure.

`reshard_planner` works on TP ranks. This module adds the workers, some of which are lost,
change position, or leave. The workers in the new plan send the state, and if they do not hold all
of it, any survivor may send. If the state comes from a checkpoint, the first replica of the new
layout reads it and sends it to the others (`moves_from_first`).

A leaving worker takes part only to send its shards (as a *donor*), while another worker may fill
its position in the same plan. So the donor is listed in a position that no other worker can have
(`leaving_donor`): in an extra replica beyond the job's own, with the same shards. The same applies
to a worker that swaps its position for another active one
(`trainer.own_loop.planning.consolidation`). Such a worker sends to itself whatever it already holds
of its next position.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import replace

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.protocol.topology import Member, RankPlacement
from everstep.ntp.layout.atoms import total_sizes
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.ranges import common, subtract
from everstep.ntp.layout.reshard_plan import Move, ReshardPlan, move_order
from everstep.trainer.own_loop.planning.reshard_planner import ReshardPlanner, owned_by
from everstep.trainer.own_loop.planning.senders import Living, NoHolder


def plan_moves(
    shape: JobShape,
    source: ParallelLayout,
    layout: ParallelLayout,
    lost: Sequence[RankPlacement],
    leaving: Sequence[RankPlacement],
    movers: Sequence[RankPlacement],
    arrivals: Mapping[Member, Coordinate],
) -> tuple[tuple[ReshardPlan, ...], tuple[int, ...]]:
    """Plan the shard transfers that turn the parallel layout `source` into `layout`.

    Pipeline stages often need the same transfers. The result has the distinct transfer plans, and
    for each stage the index of its plan.

    Workers in `lost` send nothing. Workers in `leaving` hand over their shards, and `arrivals` has
    the next position of those that get one. Workers in `movers` go to other positions, and their
    old ones stay vacant. Raises NoHolder if the survivors together do not hold the complete state.
    """
    extra = [leaving_donor(shape, assignment).coordinate for assignment in leaving]
    extended = _with_replicas_again(shape, source, {place.replica for place in extra})
    everywhere = {replica.replica: frozenset(replica.active) for replica in source.replicas}
    everywhere |= {place.replica: frozenset[int]() for place in extra}
    now = {replica.replica: replica for replica in layout.replicas}
    vacated = {
        SlotRef(old.replica, slot)
        for old in source.replicas
        if (new := now.get(old.replica)) is not old
        for slot in old.active
        if new is None or slot not in new.active
    }
    planner = ReshardPlanner(extended, layout, total_sizes(shape.sizes))
    # Stages mostly have the same holders, and then the same moves. So moves are looked up by the
    # slots in which the stage differs from `everywhere`, which are few.
    known: dict[object, int] = {}
    plans: list[ReshardPlan] = []
    of_stages: list[int] = []
    for stage in range(shape.stages):
        gone = {p.slot_ref for p, _ in (*lost, *leaving) if p.stage == stage}
        moving = {place.slot_ref for place, _ in movers if place.stage == stage}
        traded = {
            arrivals[member].slot_ref: old.slot_ref
            for old, (_, member) in zip(extra, leaving, strict=True)
            if old.stage == stage and member in arrivals
        }
        differing = frozenset(gone - vacated), frozenset(moving), frozenset(traded.items())
        if differing in known:
            of_stages.append(known[differing])
            continue
        of_stages.append(len(plans))
        placed = _without(everywhere, (vacated | gone) - moving)
        try:
            plans.append(planner.plan(placed))
            known[differing] = of_stages[-1]
        except NoHolder:
            held = _without(everywhere, gone)
            for place in extra:
                if place.stage == stage:
                    held[place.replica] |= {place.slot}
            plans.append(planner.plan(held))
        if traded:
            own = (part for move in plans[-1].moves for part in _own_first(move, extended, traded))
            plans[-1] = ReshardPlan(tuple(sorted(own, key=move_order)))
    return tuple(plans), tuple(of_stages)


def _own_first(
    move: Move, source: ParallelLayout, traded: Mapping[SlotRef, SlotRef]
) -> Iterator[Move]:
    """Rewrite a shard transfer so that the receiver copies locally any part that it already holds.

    The receiver holds such parts if it has moved from another rank.
    """
    old = traded.get(move.target)
    if old is None:
        yield move
    elif move.axis is None or move.atoms is None:
        yield replace(move, source=old)
    else:
        held = common([move.atoms], owned_by(source, move.axis, old))
        yield from (replace(move, atoms=atoms, source=old) for atoms in held)
        yield from (replace(move, atoms=atoms) for atoms in subtract(move.atoms, held))


def moves_from_first(shape: JobShape, layout: ParallelLayout) -> ReshardPlan:
    """Return the transfers that copy a checkpoint's state from the first replica to all others.

    The transfers are the same in every pipeline stage.
    """
    first, *others = layout.replicas
    if not others:
        return ReshardPlan(())
    source = replace(layout, replicas=(first,))
    living = {first.replica: frozenset(first.active)}
    return ReshardPlanner(source, layout, total_sizes(shape.sizes)).plan(living)


def leaving_donor(shape: JobShape, leaving: RankPlacement) -> RankPlacement:
    """Give a worker that leaves its rank a placeholder replica number, for sending its shards.

    The worker's real rank is then free for another worker in the same plan.
    """
    place = leaving.coordinate
    return RankPlacement(
        place._replace(replica=shape.most_replicas + place.replica), leaving.member
    )


def _without(living: Living, slots: Iterable[SlotRef]) -> dict[int, frozenset[int]]:
    """Return a copy of `living` (each replica's surviving TP ranks) with `slots` removed."""
    fewer = dict(living)
    for number, slot in slots:
        fewer[number] -= {slot}
    return fewer


def _with_replicas_again(
    shape: JobShape, layout: ParallelLayout, numbers: Set[int]
) -> ParallelLayout:
    """Add placeholder replicas to `layout`, so that workers that leave can still send their shards.

    A placeholder is sharded like the real replica that the worker leaves (see `leaving_donor`).
    `numbers` has the placeholders' replica indices.
    """
    if not numbers:
        return layout
    again = [
        replace(layout.replica(number - shape.most_replicas), replica=number)
        for number in sorted(numbers)
    ]
    return replace(layout, replicas=(*layout.replicas, *again))

"""The simulated model state: one number per atom, and one for all replicated tensors.

A step mixes its step number and its tokens into each number. So the value reveals a step that is
lost, applied twice or applied to the wrong atom. With the distributed optimizer, an atom has
several elements, which are split among the optimizer shards. Otherwise it has only element 0.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from benchmarks.lib.layouts import kept_ranges
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.protocol.plan import Plan, StateSource
from everstep.elastic.protocol.topology import Member
from everstep.ntp.layout.atoms import EXPERT, Axis
from everstep.ntp.layout.geometry import SlotRef
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.optimizer_shards import OptimizerShard
from everstep.ntp.layout.ranges import Range, common
from everstep.trainer.own_loop.planning.expert_moves import expert_moves
from everstep.trainer.own_loop.planning.shard_moves import ShardMove, shard_moves

Piece = tuple[int, Axis | None, int]
"""An element of an atom of an axis; all that is replicated counts as one, of no axis."""
REPLICATED: Piece = 0, None, 0
ELEMENTS = 5

Values = dict[Piece, int]


def mix(value: int, step: int, tokens: float) -> int:
    """The value of a piece after `step`."""
    return (value * 6364136223846793005 + (step + 1) * 1442695040888963407 + int(tokens)) % 2**64


def elements(shape: JobShape, part: OptimizerShard | None = None) -> range:
    """Those of each atom that are in a shard. Every shard has some, as in a real model."""
    copies = shape.optimizer_copies
    count = max(ELEMENTS, shape.most_replicas // copies) if copies else 1
    number, shards = (part.number, part.count) if part else (0, 1)
    return range(count)[number * count // shards : (number + 1) * count // shards]


def _pieces(some: Iterable[int], axis: Axis | None, runs: Iterable[Range]) -> list[Piece]:
    if axis is None:
        return [REPLICATED]
    return [(e, axis, atom) for run in runs for atom in range(run.start, run.stop) for e in some]


def pieces_of(shape: JobShape) -> list[Piece]:
    """Everything that is trained in a stage."""
    found = [REPLICATED]
    for axis in shape.counts.axes:
        found += _pieces(elements(shape), axis, [Range(0, shape.counts.of(axis))])
    experts = (
        _experts([Range(0, shape.ep_groups.atoms)])
        if shape.ep_groups and shape.ep_groups.atoms
        else []
    )
    return found + experts


def initial(piece: Piece, stage: int) -> int:
    """The value of a piece before the first step: different for every one."""
    element, axis, atom = piece
    return mix(stage * 100000 + len(axis or "") * 1000 + atom + 10**7 * element, 0, 7.0)


def owned(shape: JobShape, plan: Plan, slot: SlotRef) -> list[Piece]:
    """Every piece that `slot` is to hold in the plan's layout, in each stage."""
    pieces, own = [REPLICATED], elements(shape, plan.part_of(slot.replica))
    for shards in plan.layout.replica(slot.replica).shards.axes:
        pieces += _pieces(own, shards.axis, shards.owned[slot.slot])
    for ep_rank in plan.experts.held[slot] if plan.experts else ():
        pieces += _experts(plan.experts.atoms(ep_rank))
    return pieces


def _experts(runs: Iterable[Range]) -> list[Piece]:
    """Those of teams have one element. A worker has none of them twice."""
    return [(0, EXPERT, atom) for run in runs for atom in range(run.start, run.stop)]


def read(shape: JobShape, plan: Plan, place: Coordinate) -> list[Piece]:
    """What the worker at `place` reads from a checkpoint."""
    slot, experts = place.slot_ref, plan.experts
    found = owned(shape, plan, slot) if plan.reads(place) else []
    found = [piece for piece in found if not (experts and piece[1] == EXPERT)]
    if experts and experts.is_first(slot):
        found += _experts(experts.atoms(experts.held[slot][0]))
    return found


def experts_sent(
    plan: Plan, member: Member, old: Coordinate, values: Values
) -> dict[tuple[SlotRef, Piece], int]:
    """What a worker that held `old` gives of the experts, also to itself: what its copies keep."""
    if plan.experts is None:
        return {}
    places = [place for place, _ in plan.participants]
    rank = _rank(plan, member)
    moves = (move for move in expert_moves(plan, old.stage) if move.source.replica == rank)
    given = [(places[move.target.replica], [move.atoms]) for move in moves]
    stays = rank < len(plan.placement) and places[rank].stage == old.stage
    if stays and plan.survives(member):
        was = SlotRef(old.replica % plan.ep_groups.replicas, old.slot)
        before, now = plan.source_experts, plan.experts
        copies = zip(before.held[was], now.held[places[rank].slot_ref], strict=False)
        given += [(places[rank], common(before.atoms(a), now.atoms(b))) for a, b in copies]
    return {(to.slot_ref, piece): values[piece] for to, runs in given for piece in _experts(runs)}


def expert_senders(plan: Plan, member: Member, old: Coordinate, place: Coordinate) -> set[Member]:
    """Who gives experts to the worker at `place`."""
    if plan.experts is None:
        return set()
    members = [each for _, each in plan.participants]
    moves = (m for m in expert_moves(plan, place.stage) if members[m.target.replica] == member)
    keeps = {member} if old.stage == place.stage else set()
    return {members[move.source.replica] for move in moves} | keeps


def _rank(plan: Plan, member: Member) -> int:
    return [each for _, each in plan.participants].index(member)


def sent(
    shape: JobShape, plan: Plan, member: Member, old: Coordinate, values: Values
) -> dict[tuple[SlotRef, Piece], int]:
    """What a worker that held `old` sends to whom. Raises KeyError if it lacks a piece."""
    given = [
        (move.target, _pieces(elements(shape), move.axis, [move.atoms]))
        for move in plan.moves_of(old.stage).moves
        if move.source == old.slot_ref
    ]
    rank = _rank(plan, member)
    for source, target, atoms in shard_moves(plan, old.stage, rank):
        if source.rank == rank:
            both = set(elements(shape, source.part)) & set(elements(shape, target.part))
            to = plan.placement[target.rank].coordinate.slot_ref
            given += [(to, _pieces(both, axis, runs)) for axis, runs in atoms.items()]
    return {(to, piece): values[piece] for to, some in given for piece in some}


def senders(plan: Plan, member: Member, place: Coordinate) -> set[Member]:
    """Who sends something to the worker at `place`."""
    members = {
        each.slot_ref: who
        for each, who in (*plan.participants, *plan.movers)
        if each.stage == place.stage
    }
    moves = plan.moves_of(place.stage).moves
    found = {members[move.source] for move in moves if move.target == place.slot_ref}
    return found | {plan.participants[m.source.rank].member for m in _recut(plan, member, place)}


def _recut(plan: Plan, member: Member, place: Coordinate) -> list[ShardMove]:
    """The moves to a worker that are not in the plan's `moves`."""
    rank = _rank(plan, member)
    return [move for move in shard_moves(plan, place.stage, rank) if move.target.rank == rank]


def begun(shape: JobShape, plan: Plan, member: Member, place: Coordinate, values: Values) -> Values:
    """What the worker at `place` has of its new values before any are received."""
    slot = place.slot_ref
    if plan.state_source is StateSource.INITIALIZE:
        return {piece: initial(piece, place.stage) for piece in owned(shape, plan, slot)}
    if plan.source_layout is None:
        return dict(values)
    if plan.recuts:
        dense = {piece: value for piece, value in values.items() if piece[1] != EXPERT}
        return {} if _recut(plan, member, place) else dense
    if not values or comes_from(plan, place) != place:
        return {}
    staying = [REPLICATED]
    for axis, atoms in kept_ranges(plan.source_layout, plan.layout, slot):
        staying += _pieces(elements(shape), axis, [atoms])
    return {piece: values[piece] for piece in staying}


def received(messages: Mapping[tuple[SlotRef, Piece], int], slot: SlotRef) -> Values:
    """What is for `slot` in a sender's messages."""
    return {piece: value for (target, piece), value in messages.items() if target == slot}


def comes_from(plan: Plan, place: Coordinate) -> Coordinate:
    """What the moves call the place whose state the worker at `place` holds."""
    member = dict(plan.rows[place.replica])[place]
    return next((old for old, mover in plan.movers if mover == member), place)

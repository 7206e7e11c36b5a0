"""What is trained: a number per atom, and one for all that is replicated.

A step mixes its own number and its tokens into each: a step that is lost, applied twice or applied
to the wrong atom shows in the value. Where the optimizer's state is held in parts, each part has
such numbers of its own; otherwise there is part 0 alone.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.protocol.expert_moves import expert_moves
from everstep.elastic.protocol.plan import Plan, StateSource
from everstep.elastic.protocol.topology import Member
from everstep.ntp.layout.atoms import EXPERT, USUAL_AXES, Axis
from everstep.ntp.layout.geometry import SlotRef
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.ranges import Range, common
from everstep.ntp.reshard.plan import Move, kept_ranges

Piece = tuple[int, Axis | None, int]
"""A part, and an atom in it; all that is replicated counts as one, of no axis."""

Values = dict[Piece, int]


def mix(value: int, step: int, tokens: float) -> int:
    """The value of a piece after `step`."""
    return (value * 6364136223846793005 + (step + 1) * 1442695040888963407 + int(tokens)) % 2**64


def pieces_of(shape: JobShape) -> list[Piece]:
    """Everything that is trained in a stage."""
    atoms = [(axis, atom) for axis in USUAL_AXES for atom in range(shape.counts.of(axis))]
    parts = range(shape.most_replicas if shape.optimizer_copies else 1)
    experts = _experts([Range(0, shape.teams.atoms)]) if shape.teams and shape.teams.atoms else []
    return [(part, *each) for part in parts for each in ((None, 0), *atoms)] + experts


def initial(piece: Piece, stage: int) -> int:
    """The value of a piece before the first step: different for every one."""
    part, axis, atom = piece
    return mix(stage * 100000 + len(axis or "") * 1000 + atom + 10**7 * part, 0, 7.0)


def owned(plan: Plan, slot: SlotRef) -> list[Piece]:
    """Every piece that `slot` is to hold in the plan's layout, in each stage."""
    shards = plan.layout.replica(slot.replica).shards
    pieces: list[Piece] = []
    for number, part in enumerate(plan.parts):
        if plan.holds(slot.replica, part):
            pieces.append((number, None, 0))
            for axis in USUAL_AXES:
                for atoms in shards.owned(axis, slot.slot):
                    pieces += [(number, axis, atom) for atom in range(atoms.start, atoms.stop)]
    for team_slot in plan.experts.held[slot] if plan.experts else ():
        pieces += _experts(plan.experts.atoms(team_slot))
    return pieces


def _experts(runs: Iterable[Range]) -> list[Piece]:
    """Those of teams are in part 0. A worker has none of them twice."""
    return [(0, EXPERT, atom) for run in runs for atom in range(run.start, run.stop)]


def read(plan: Plan, place: Coordinate) -> list[Piece]:
    """What the worker at `place` reads from a checkpoint."""
    slot, experts = place.slot_ref, plan.experts
    found = [p for p in owned(plan, slot) if plan.reads(place) and not (experts and p[1] == EXPERT)]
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
    rank = [each for _, each in plan.participants].index(member)
    moves = (move for move in expert_moves(plan, old.stage) if move.source.replica == rank)
    given = [(places[move.target.replica], [move.atoms]) for move in moves]
    stays = rank < len(plan.placement) and places[rank].stage == old.stage
    if stays and plan.survives(member):
        was = SlotRef(old.replica % plan.teams.replicas, old.slot)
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


def _moves(plan: Plan, stage: int) -> Iterator[tuple[int, Move]]:
    for number, part in enumerate(plan.parts):
        for move in plan.moves_of(part, stage).moves:
            yield number, move


def sent(plan: Plan, stage: int, slot: SlotRef, values: Values) -> dict[tuple[SlotRef, Piece], int]:
    """What `slot` sends to whom. Raises KeyError if it lacks a piece."""
    messages: dict[tuple[SlotRef, Piece], int] = {}
    for part, move in _moves(plan, stage):
        if move.source == slot:
            for atom in range(move.atoms.start, move.atoms.stop) if move.atoms else (0,):
                piece = part, move.axis, atom
                messages[move.target, piece] = values[piece]
    return messages


def senders(plan: Plan, stage: int, slot: SlotRef) -> set[Member]:
    """Who sends something to `slot`."""
    members = {
        place.slot_ref: member
        for place, member in (*plan.participants, *plan.movers)
        if place.stage == stage
    }
    return {members[move.source] for _, move in _moves(plan, stage) if move.target == slot}


def begun(plan: Plan, stage: int, slot: SlotRef, values: Values) -> Values:
    """What `slot` has of its new values before any are received."""
    if plan.state_source is StateSource.INITIALIZE:
        return {piece: initial(piece, stage) for piece in owned(plan, slot)}
    if plan.source_layout is None:
        return dict(values)
    if not values:
        return {}
    staying: Values = {}
    for number, part in enumerate(plan.parts):
        if plan.holds(slot.replica, part) and (number, None, 0) in values:
            staying[number, None, 0] = values[number, None, 0]
            for axis, atoms in kept_ranges(plan.source_layout, plan.layout, slot):
                for atom in range(atoms.start, atoms.stop):
                    staying[number, axis, atom] = values[number, axis, atom]
    return staying


def received(messages: Mapping[tuple[SlotRef, Piece], int], slot: SlotRef) -> Values:
    """What is for `slot` in a sender's messages."""
    return {piece: value for (target, piece), value in messages.items() if target == slot}

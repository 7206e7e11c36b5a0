"""Which worker sends which experts to which, where teams own them (`ntp.layout.expert_parallel`).
Pure.

These moves follow from a plan, and each worker finds those of its stage by itself. A *holder* is
one copy that one worker keeps, written as ``SlotRef(rank in the meeting, copy)``: copy 0 are the
experts that it computes with, and later ones its mirrors. A holder keeps what it has. Each other
atom comes from the same worker if that has it, and else from the one that has least to send.

Where the state comes from a checkpoint, the first team has read it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from itertools import chain, groupby

from everstep.elastic.protocol.plan import Plan, StateSource
from everstep.ntp.layout.expert_parallel import ExpertMap
from everstep.ntp.layout.geometry import SlotRef
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.ranges import Range, subtract
from everstep.ntp.reshard.plan import Move, move_order
from everstep.ntp.reshard.senders import NoHolder

Holdings = Mapping[SlotRef, tuple[Range, ...]]


def expert_moves(plan: Plan, stage: int) -> tuple[Move, ...]:
    """Those of a stage, between holders; each lies inside one range at both ends."""
    if plan.experts is None or plan.state_source is StateSource.INITIALIZE:
        return ()
    if stage in plan.experts.ep_groups.dense_stages:
        return ()
    placed = {rank: p.slot_ref for rank, (p, _) in enumerate(plan.placement) if p.stage == stage}
    wanted = _holdings(plan.experts, placed)
    if plan.source_experts is None:
        first = plan.experts.is_first
        held: Holdings = {
            each: atoms
            for each, atoms in wanted.items()
            if each.slot == 0 and first(placed[each.replica])
        }
    else:
        held = _holdings(plan.source_experts, plan.survivors(stage))
    sent = Counter[int]()
    moves = [
        Move(plan.experts.axis, atoms, source, target)
        for target, ranges in wanted.items()
        if ranges != (had := held.get(target, ()))
        for owned in ranges
        for lacking in subtract(owned, had)
        for atoms, source in _sources(plan.experts, lacking, target, held, sent)
    ]
    return tuple(sorted(moves, key=move_order))


def moved_atoms(plan: Plan, stage: int) -> Iterator[tuple[int, int, int]]:
    """The ranks of sender and receiver of each move that travels, and its number of atoms."""
    for move in expert_moves(plan, stage):
        if move.atoms and move.source.replica != move.target.replica:
            yield move.source.replica, move.target.replica, len(move.atoms)


def lost_experts(source: Plan, lost: Collection[Coordinate], stage: int) -> tuple[Range, ...]:
    """The atoms of a stage that nobody holds without the places `lost` of `source`."""
    experts, gone = source.experts, {place.slot_ref for place in lost if place.stage == stage}
    if experts is None or stage in experts.ep_groups.dense_stages:
        return ()
    if len({source.ep_group_of(r) for r, _ in gone}) < len(source.by_ep_group):
        return ()
    left = {each for ref, held in experts.held.items() if ref not in gone for each in held}
    everything = Range(0, experts.ep_groups.atoms)
    return subtract(everything, chain.from_iterable(map(experts.atoms, left)))


def _holdings(experts: ExpertMap, slots: Mapping[int, SlotRef]) -> Holdings:
    return {
        SlotRef(rank, copy): experts.atoms(ep_rank)
        for rank, ref in slots.items()
        for copy, ep_rank in enumerate(experts.held[ref])
    }


def _sources(
    experts: ExpertMap, atoms: Range, target: SlotRef, held: Holdings, sent: Counter[int]
) -> Iterator[tuple[Range, SlotRef]]:
    """`atoms` in runs, each with its sender; adds to what each rank has `sent`."""
    stock = [
        (holder, run)
        for holder, ranges in held.items()
        for run in ranges
        if run.start < atoms.stop and atoms.start < run.stop
    ]

    def sender(atom: int) -> tuple[SlotRef, Range]:
        having = [each for each in stock if each[1].start <= atom < each[1].stop]
        if not having:
            raise NoHolder(experts.axis, Range(atom, atom + 1))
        chosen = min(having, key=lambda e: (e[0].replica != target.replica, sent[e[0].replica]))
        sent[chosen[0].replica] += chosen[0].replica != target.replica
        return chosen

    for (holder, _), run in groupby(range(atoms.start, atoms.stop), sender):
        some = list(run)
        yield Range(some[0], some[-1] + 1), holder

"""The transfers of experts between workers in a job with EP groups (`ntp.layout.expert_parallel`).

Each worker derives the transfers of its pipeline stage from the plan. A *holder* is one copy of
experts on one worker, written as ``SlotRef(rank in the reshard group, copy)``. Copy 0 has the
experts that the worker computes with, and later copies are its backups of other workers' experts
(mirrors). A holder keeps the sharding units (atoms) that it already has. A missing atom comes from
the same worker if possible, and otherwise from the worker that has the least to send.

If the state comes from a checkpoint, the first EP group reads it and sends it to the others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from itertools import chain, groupby

from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.plan import StateSource
from everstep.ntp.layout.expert_parallel import ExpertMap
from everstep.ntp.layout.geometry import SlotRef
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.ranges import Range, subtract
from everstep.ntp.layout.reshard_plan import Move, move_order
from everstep.trainer.own_loop.planning.senders import NoHolder

Holdings = Mapping[SlotRef, tuple[Range, ...]]


def expert_moves(plan: OwnLoopPlan, stage: int) -> tuple[Move, ...]:
    """Return the transfers of expert state between the workers of a pipeline stage.

    Each transfer lies within one contiguous range of both the sender and the receiver.
    """
    if plan.experts is None or plan.state_source is StateSource.INITIALIZE:
        return ()
    if stage in plan.experts.ep_groups.dense_stages:
        return ()
    placed = {rank: p.slot_ref for rank, (p, _) in enumerate(plan.placement) if p.stage == stage}
    wanted = _holdings(plan.experts, placed)
    if plan.source_experts is None:
        first = plan.experts.is_first
        held: Holdings = {
            holder: atoms
            for holder, atoms in wanted.items()
            if holder.slot == 0 and first(placed[holder.replica])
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


def moved_atoms(plan: OwnLoopPlan, stage: int) -> Iterator[tuple[int, int, int]]:
    """Yield (sending rank, receiving rank, size) for each transfer of experts between two ranks.

    The size counts atoms, the smallest units into which expert weights are sharded.
    """
    for move in expert_moves(plan, stage):
        if move.atoms and move.source.replica != move.target.replica:
            yield move.source.replica, move.target.replica, len(move.atoms)


def lost_experts(
    source: OwnLoopPlan, lost: Collection[Coordinate], stage: int
) -> tuple[Range, ...]:
    """Return the ranges of a pipeline stage's expert weights that no surviving worker holds.

    `source` is the plan that the job ran, and `lost` has the positions of its failed workers.
    """
    experts, gone = source.experts, {place.slot_ref for place in lost if place.stage == stage}
    if experts is None or stage in experts.ep_groups.dense_stages:
        return ()
    if len({source.ep_group_of(r) for r, _ in gone}) < len(source.by_ep_group):
        return ()
    left = {ep_rank for ref, held in experts.held.items() if ref not in gone for ep_rank in held}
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
    """Choose the workers that send a range of expert weights (`atoms`) to `target`.

    Yields contiguous subranges, each with its sender. `sent` counts how much each worker sends, and
    is updated.
    """
    stock = [
        (holder, run)
        for holder, ranges in held.items()
        for run in ranges
        if run.start < atoms.stop and atoms.start < run.stop
    ]

    def sender(atom: int) -> tuple[SlotRef, Range]:
        having = [offer for offer in stock if offer[1].start <= atom < offer[1].stop]
        if not having:
            raise NoHolder(experts.axis, Range(atom, atom + 1))
        chosen = min(
            having,
            key=lambda candidate: (
                candidate[0].replica != target.replica,
                sent[candidate[0].replica],
            ),
        )
        sent[chosen[0].replica] += chosen[0].replica != target.replica
        return chosen

    for (holder, _), run in groupby(range(atoms.start, atoms.stop), sender):
        some = list(run)
        yield Range(some[0], some[-1] + 1), holder

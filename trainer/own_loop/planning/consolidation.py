"""Consolidation of the failed GPUs of several replicas into as few replicas as possible. Pure.

A replica runs at the TP degree of its weakest pipeline stage. If two replicas each lose a GPU in
different stages, both run at reduced TP, and a worker is idle in each of their other stages. If the
two swap their TP groups of one stage, one replica has both failures at the same degree as before,
and the other is full again. The TP groups of one stage have bitwise identical parameters, so their
workers keep most of their state.

The *strength* of a TP group is its number of workers, including the idle ones on its nodes. The
best arrangement puts the weakest group of each stage into one replica, the second weakest into the
next, and so on. This determines each replica's degree, which is never lower than before. A group
moves only if it is too weak for its replica's degree, or to make way for a group that is.

`trainer.own_loop.controller.job` decides when a consolidation is worth stopping the workers for
a new plan.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.placement import Choice, Placement, Row
from everstep.elastic.protocol.plan import Action, Alternative
from everstep.elastic.protocol.topology import Member, RankPlacement
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.own_loop.planning.memory import memory_fit
from everstep.trainer.own_loop.planning.place_workers import AvailableWorkers
from everstep.trainer.own_loop.planning.shard_holders import shard_count
from everstep.trainer.own_loop.planning.throughput import throughput_model


class Consolidation(NamedTuple):
    """A worker placement in which fewer replicas lack GPUs, and the relative speedup it gives."""

    choice: Choice
    gain: float


class _Group(NamedTuple):
    """The workers of one TP group, and the idle workers on their nodes."""

    holders: Row
    idle: tuple[Member, ...]

    @property
    def strength(self) -> int:
        return len(self.holders) + len(self.idle)


def consolidate(
    shape: JobShape, available: AvailableWorkers, slowness: Mapping[int, int]
) -> Consolidation | None:
    """Concentrate the lost GPUs in fewer replicas, by swapping TP groups between replicas.

    No worker may have been lost since the latest plan. Returns None if the swaps do not fit into
    memory, or gain less than the fraction `least_gain` of one replica's throughput. Also returns
    None with expert parallelism, because the experts would have to move too.
    """
    held = {r: left.held_slots for r, left in available.incomplete.items() if left.row}
    if shape.stages == 1 or len(held) < 2 or shape.ep_groups:
        return None
    stages = _groups(shape, available, held)
    # The replica with the most failures takes the others, so that the fewest groups move.
    order = sorted(
        held, key=lambda r: (len(held[r]), sum(groups[r].strength for groups in stages), -r)
    )
    ranked = (sorted(group.strength for group in groups.values()) for groups in stages)
    degrees = dict(zip(order, map(min, zip(*ranked, strict=True)), strict=True))
    model = throughput_model(shape, slowness)
    whole = model.count(dict.fromkeys(available.whole, shape.tensor))
    before = model.throughput(whole + model.count({r: len(slots) for r, slots in held.items()}))
    after = model.throughput(whole + model.count(degrees))
    if after <= before or (after - before) * shape.replicas < shape.rules.least_gain:
        return None
    active = {r: _with_more(held[r], degrees[r], shape.tensor) for r in held}
    seated = sorted(
        assignment
        for stage, groups in enumerate(stages)
        for replica, group in _traded(groups, degrees).items()
        for assignment in _seated(group, replica, stage, active[replica])
    )
    placement = _placement(available, active, seated)
    has_shards = shard_count(len(available.whole), shape.optimizer_copies) > 0
    memory = memory_fit(shape, has_shards=has_shards)
    now = {member: place for place, member in placement.arrivals}
    for place, member in placement.departures:
        degree = degrees[now[member].replica] if member in now else 0
        if not memory.fits_both(len(held[place.replica]), degree):
            return None
    rejected = Alternative(Action.CONTINUE, before, "it does not consolidate the failed GPUs")
    remark = "failed GPUs are consolidated into fewer replicas"
    return Consolidation(Choice(placement, (rejected,), remark), after / before - 1)


def _groups(
    shape: JobShape, available: AvailableWorkers, replicas: Iterable[int]
) -> list[dict[int, _Group]]:
    """Return each replica's TP group, for each stage. An idle worker is in at most one group."""
    idle: defaultdict[int, list[Member]] = defaultdict(list)
    returned = (member for left in available.incomplete.values() for _, member in left.returned)
    for member in sorted((*available.idle, *returned)):
        idle[member.device.node].append(member)
    stages: list[dict[int, _Group]] = [{} for _ in range(shape.stages)]
    for replica in replicas:
        row = available.incomplete[replica].row
        degree = len(row) // shape.stages
        for stage, groups in enumerate(stages):
            holders, nearby = row[stage * degree : (stage + 1) * degree], list[Member]()
            for node in sorted({member.device.node for _, member in holders}):
                while idle[node] and degree + len(nearby) < shape.tensor:
                    nearby.append(idle[node].pop(0))
            groups[replica] = _Group(holders, tuple(nearby))
    return stages


def _with_more(slots: Sequence[int], degree: int, tensor: int) -> tuple[int, ...]:
    """Extend the TP ranks in `slots` to `degree` ranks, by adding the lowest unused ones."""
    return tuple(sorted(sorted(range(tensor), key=lambda slot: slot not in slots)[:degree]))


def _traded(groups: Mapping[int, _Group], degrees: Mapping[int, int]) -> dict[int, _Group]:
    """Swap one pipeline stage's TP groups between replicas until each replica has enough workers.

    `degrees` has the TP degree that each replica must reach, and must be in ascending order.
    """
    traded, order = dict(groups), list(degrees)
    for replica in reversed(order):
        if traded[replica].strength < degrees[replica]:
            # An earlier replica has such a group, as the degrees come from the sorted strengths.
            other = next(number for number in order if traded[number].strength >= degrees[replica])
            traded[replica], traded[other] = traded[other], traded[replica]
    return traded


def _seated(
    group: _Group, replica: int, stage: int, slots: Sequence[int]
) -> Iterator[RankPlacement]:
    """Assign a TP group's workers to the TP ranks `slots`, keeping their old ranks if possible."""
    own = {place.slot: member for place, member in group.holders}
    others = iter((*(member for slot, member in own.items() if slot not in slots), *group.idle))
    for slot in slots:
        yield RankPlacement(Coordinate(replica, stage, slot), own.get(slot) or next(others))


def _placement(
    available: AvailableWorkers,
    active: Mapping[int, tuple[int, ...]],
    seated: Sequence[RankPlacement],
) -> Placement:
    rows: defaultdict[int, list[RankPlacement]] = defaultdict(list)
    for assignment in seated:
        rows[assignment.coordinate.replica].append(assignment)
    before = {assignment for replica in active for assignment in available.incomplete[replica].row}
    return Placement(
        {**available.whole, **{replica: tuple(row) for replica, row in rows.items()}},
        active,
        arrivals=[assignment for assignment in seated if assignment not in before],
        departures=sorted(before.difference(seated)),
    )

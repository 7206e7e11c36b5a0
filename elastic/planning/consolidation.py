"""The damage of several replicas, gathered in few of them. Pure.

A replica has the degree of its weakest stage. So two replicas that lost a device each, in different
stages, are both reduced, and in all other stages a worker idles. If their tensor-parallel groups of
one stage trade places, one replica has both losses and the degree that it had, and the other is
whole again. Groups of one stage have the same parameters, bit for bit: their workers keep most of
what they hold.

A group is as *strong* as the workers that it has, with those that idle on its nodes. The best that
can be had is the weakest group of each stage in one replica, the second weakest ones in the next,
and so on. That gives each replica its degree, none a lower one than it has; a group moves only
where it is too weak for that, or makes room for one that is.

When this is worth a generation, `elastic.controller.tuning` decides.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.memory import memory_fit
from everstep.elastic.planning.placement import AvailableWorkers, Placement, Row
from everstep.elastic.planning.plan_choice import Choice
from everstep.elastic.planning.shard_holders import shard_count
from everstep.elastic.planning.throughput import throughput_model
from everstep.elastic.protocol.plan import Action, Alternative
from everstep.elastic.protocol.topology import Assignment, Member
from everstep.ntp.layout.groups import Coordinate


class Consolidation(NamedTuple):
    """The places afterwards, and by which share the job is faster with them."""

    choice: Choice
    gain: float


class _Group(NamedTuple):
    """The workers of one stage of a replica, and those that idle beside them."""

    holders: Row
    idle: tuple[Member, ...]

    @property
    def strength(self) -> int:
        return len(self.holders) + len(self.idle)


def consolidate(
    shape: JobShape, available: AvailableWorkers, slowness: Mapping[int, int]
) -> Consolidation | None:
    """What trades of groups make of replicas that have all the workers of their plan.

    None if they gain less than `least_gain` of a replica, or memory does not allow them; and in
    teams, whose experts would have to move too.
    """
    held = {r: left.held_slots for r, left in available.incomplete.items() if left.row}
    if shape.stages == 1 or len(held) < 2 or shape.ep_groups:
        return None
    stages = _groups(shape, available, held)
    # The replica with most damage takes more: so the fewest groups move.
    order = sorted(held, key=lambda r: (len(held[r]), sum(each[r].strength for each in stages), -r))
    ranked = (sorted(group.strength for group in each.values()) for each in stages)
    degrees = dict(zip(order, map(min, zip(*ranked, strict=True)), strict=True))
    model = throughput_model(shape, slowness)
    whole = model.count(dict.fromkeys(available.whole, shape.tensor))
    before = model.throughput(whole + model.count({r: len(slots) for r, slots in held.items()}))
    after = model.throughput(whole + model.count(degrees))
    if after <= before or (after - before) * shape.replicas < shape.rules.least_gain:
        return None
    active = {r: _with_more(held[r], degrees[r], shape.tensor) for r in held}
    seated = sorted(
        each
        for stage, groups in enumerate(stages)
        for replica, group in _traded(groups, degrees).items()
        for each in _seated(group, replica, stage, active[replica])
    )
    placement = _placement(available, active, seated)
    has_shards = shard_count(len(available.whole), shape.optimizer_copies) > 0
    memory = memory_fit(shape, has_shards=has_shards)
    now = {member: place for place, member in placement.arrivals}
    for place, member in placement.departures:
        degree = degrees[now[member].replica] if member in now else 0
        if not memory.fits_both(len(held[place.replica]), degree):
            return None
    rejected = Alternative(Action.CONTINUE, before, "leaves the damage where it is")
    return Consolidation(
        Choice(placement, (rejected,), "the damage is gathered"), after / before - 1
    )


def _groups(
    shape: JobShape, available: AvailableWorkers, replicas: Iterable[int]
) -> list[dict[int, _Group]]:
    """For each stage, that of each replica. No idle worker is in two."""
    idle: defaultdict[int, list[Member]] = defaultdict(list)
    returned = (member for left in available.incomplete.values() for _, member in left.returned)
    for member in sorted((*available.idle, *returned)):
        idle[member.device.node].append(member)
    stages: list[dict[int, _Group]] = [{} for _ in range(shape.stages)]
    for replica in replicas:
        row = available.incomplete[replica].row
        degree = len(row) // shape.stages
        for stage, groups in enumerate(stages):
            holders, beside = row[stage * degree : (stage + 1) * degree], list[Member]()
            for node in sorted({member.device.node for _, member in holders}):
                while idle[node] and degree + len(beside) < shape.tensor:
                    beside.append(idle[node].pop(0))
            groups[replica] = _Group(holders, tuple(beside))
    return stages


def _with_more(slots: Sequence[int], degree: int, tensor: int) -> tuple[int, ...]:
    """`slots`, and the first others up to `degree`."""
    return tuple(sorted(sorted(range(tensor), key=lambda slot: slot not in slots)[:degree]))


def _traded(groups: Mapping[int, _Group], degrees: Mapping[int, int]) -> dict[int, _Group]:
    """The groups of a stage, each in a replica for whose degree it is strong enough. `degrees`
    ascend."""
    traded, order = dict(groups), list(degrees)
    for replica in reversed(order):
        if traded[replica].strength < degrees[replica]:
            # One that comes earlier has such a group, as the degrees are ranks of the strengths.
            other = next(each for each in order if traded[each].strength >= degrees[replica])
            traded[replica], traded[other] = traded[other], traded[replica]
    return traded


def _seated(group: _Group, replica: int, stage: int, slots: Sequence[int]) -> Iterator[Assignment]:
    """A worker of the group for each slot: in the slot that it has, if that is one of them."""
    own = {place.slot: member for place, member in group.holders}
    others = iter((*(member for slot, member in own.items() if slot not in slots), *group.idle))
    for slot in slots:
        yield Assignment(Coordinate(replica, stage, slot), own.get(slot) or next(others))


def _placement(
    available: AvailableWorkers, active: Mapping[int, tuple[int, ...]], seated: Sequence[Assignment]
) -> Placement:
    rows: defaultdict[int, list[Assignment]] = defaultdict(list)
    for each in seated:
        rows[each.coordinate.replica].append(each)
    before = {each for replica in active for each in available.incomplete[replica].row}
    return Placement(
        {**available.whole, **{replica: tuple(row) for replica, row in rows.items()}},
        active,
        arrivals=[each for each in seated if each not in before],
        departures=sorted(before.difference(seated)),
    )

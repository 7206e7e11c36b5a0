"""Which worker gets which place, once the degree of every replica is decided.

Pure. `AvailableWorkers` says where workers are before that: survivors in the places whose state
they hold, free workers at the vacant homes of their devices, and the idle ones. Only replicas that
lack a worker can change (`IncompleteReplica`). `place_workers` gives them their degrees: it keeps
the slots that lack fewest workers, vacates the others, and fills the remaining vacancies with the
workers that are free then. A place that stays active keeps the worker that holds its state; only a
worker whose slot is vacated, in all stages, gets another place, and then sends what it held.

A place is filled, in this order, by its home device; by a worker on a node where its
tensor-parallel group has members; by one of the node with most free workers. The last is forbidden
where `tensor_across_nodes` is off, unless the group has no members at all. Among equals, a worker
that has held this slot and stage in another replica comes first, as it holds most of what it needs;
then one that holds nothing, whose process need not keep two states.

The search for degrees places the workers of a large job again and again, and hundreds of incomplete
replicas may stay as they are. So a replica's workers are looked at one by one only if it changes.

Whole replicas give nothing: their groups go on untouched, and others recover from them.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from itertools import chain, product
from operator import itemgetter
from typing import NamedTuple

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.memory import MemoryFit
from everstep.elastic.protocol.topology import Assignment, Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.groups import Coordinate

Row = tuple[Assignment, ...]
"""The workers of one replica, by stage and slot."""


@dataclass(frozen=True, slots=True)
class IncompleteReplica:
    """What is left of a replica that lacks a worker.

    `row`: the workers that hold the state of their place (where none holds state: the workers at
    home). `returned`: free workers at its vacant homes. `held_slots`: the slots among which its
    state is divided; none if no worker holds any. `holding`: in how many stages each slot has a
    worker of `row`; `present`: the same with `returned`. `nodes`: where they all are.
    """

    row: Row
    returned: Row
    held_slots: tuple[int, ...]
    holding: Counter[int]
    present: Counter[int]
    nodes: frozenset[int]


class _Free(NamedTuple):
    """A worker that may take a place; `held_at` is the place whose state it holds, `degree` that
    of the replica it held it in."""

    member: Member
    held_at: Coordinate | None = None
    degree: int = 0


@dataclass(frozen=True, slots=True)
class AvailableWorkers:
    """Where workers are before degrees are decided: by replica, in `whole` ones and in `incomplete`
    ones. `surplus` are those of replicas that the job does not keep as it is scaled down. `idle`
    are all others."""

    whole: Mapping[int, Row]
    incomplete: Mapping[int, IncompleteReplica]
    idle: tuple[Member, ...]
    surplus: tuple[_Free, ...] = ()


@dataclass(frozen=True, slots=True)
class Placement:
    """The workers of each replica after the decision; replicas that are left out are missing.

    `active` are the slots of those that were incomplete. `arrivals` are the workers that got a
    place, each with it; `departures` those that held the state of a place, and lose this place.
    """

    rows: Mapping[int, Row]
    active: Mapping[int, tuple[int, ...]]
    arrivals: Sequence[Assignment]
    departures: Sequence[Assignment]


def workers_at_home(
    shape: JobShape, workers: Mapping[DeviceId, Member], homes: Mapping[Coordinate, DeviceId]
) -> AvailableWorkers:
    """Where no worker holds state: each one is at its home."""
    rows: defaultdict[int, list[Assignment]] = defaultdict(list)
    for place, device in homes.items():
        if device in workers:
            rows[place.replica].append(Assignment(place, workers[device]))
    idle = workers.keys() - set(homes.values())
    return available_workers(
        shape,
        {replica: tuple(row) for replica, row in rows.items()},
        {},
        [workers[device] for device in idle],
        homes,
    )


def survivors_in_place(
    shape: JobShape,
    source: Mapping[int, Row],
    lost: Sequence[Assignment],
    free: Collection[Member],
    homes: Mapping[Coordinate, DeviceId],
) -> AvailableWorkers:
    """Where survivors hold state: `source` are the rows of the plan that they hold it from, whose
    `lost` assignments have no survivor; `free` are the workers that hold nothing."""
    rows = dict(source)
    gone = set(lost)
    for replica in {place.replica for place, _ in lost}:
        rows[replica] = tuple(each for each in source[replica] if each not in gone)
    return available_workers(shape, rows, source, free, homes)


def available_workers(
    shape: JobShape,
    rows: Mapping[int, Row],
    source: Mapping[int, Row],
    free: Iterable[Member],
    homes: Mapping[Coordinate, DeviceId],
) -> AvailableWorkers:
    """The replicas as they are: `rows` have their places, `free` workers return to their vacant
    homes. The state is divided among the slots of `source`."""
    at_home = {member.device: member for member in free}
    whole: dict[int, Row] = {}
    incomplete: dict[int, IncompleteReplica] = {}
    replicas = _replicas_of_size(shape, rows)
    at_risk = _ep_groups_at_risk(shape, replicas, rows)
    for replica in replicas:
        row, held = rows.get(replica, ()), source.get(replica, ())
        if len(row) == shape.tensor * shape.stages and replica not in at_risk:
            whole[replica] = row
            continue
        # All stages have the same slots, and the first one comes first.
        held_slots = _slots(held[: len(held) // shape.stages]) if row else ()
        # Most incomplete replicas lost nobody now: their slots need not be counted.
        holding = Counter(dict.fromkeys(held_slots, shape.stages) if row is held else _slots(row))
        returned = tuple(
            Assignment(place, at_home.pop(device))
            for place in (_vacancies(shape, replica, row, holding) if at_home else ())
            if (device := homes.get(place)) in at_home and _may_return(shape, place, row, homes)
        )
        present = holding.copy()
        present.update(_slots(returned))
        # A node is the first part of a device, which is the first part of a member.
        devices = map(itemgetter(0), map(itemgetter(1), chain(row, returned)))
        nodes = frozenset(map(itemgetter(0), devices))
        incomplete[replica] = IncompleteReplica(row, returned, held_slots, holding, present, nodes)
    surplus = tuple(
        _Free(member, place, len(source[replica]) // shape.stages)
        for replica in sorted(source.keys() - set(replicas))
        for place, member in rows[replica]
    )
    return AvailableWorkers(whole, incomplete, tuple(sorted(at_home.values())), surplus)


def _replicas_of_size(shape: JobShape, rows: Mapping[int, Row]) -> Sequence[int]:
    """The numbers of the replicas that a job of this size has. Below its largest size it keeps the
    teams of which most is left, so that little state moves."""
    if max(rows, default=0) < shape.replicas:
        return range(shape.replicas)
    size, slots, workers = (
        shape.ep_groups.size if shape.ep_groups else 1,
        Counter[int](),
        Counter[int](),
    )
    for replica, row in rows.items():
        slots[replica // size] += len(complete_slots(Counter(_slots(row)), shape.stages))
        workers[replica // size] += len(row)
    ranked = sorted(range(shape.most_replicas // size), key=lambda n: (-slots[n], -workers[n]))
    kept = sorted(ranked[: shape.replicas // size])
    return [ep_group * size + each for ep_group in kept for each in range(size)]


def _ep_groups_at_risk(
    shape: JobShape, replicas: Sequence[int], rows: Mapping[int, Row]
) -> Set[int]:
    """The replicas of teams that lack a worker, where memory may have a whole team left out. They
    all count as incomplete."""
    ep_groups = shape.ep_groups
    if ep_groups is None or not ep_groups.atoms or not shape.rules.device_memory_bytes:
        return set()
    full = shape.tensor * shape.stages
    hurt = {each // ep_groups.size for each in replicas if len(rows.get(each, ())) < full}
    return {each for each in replicas if each // ep_groups.size in hurt}


def _may_return(
    shape: JobShape, place: Coordinate, row: Row, homes: Mapping[Coordinate, DeviceId]
) -> bool:
    """Whether the group of `place` is still on the nodes of its homes, or need not be."""
    if shape.rules.tensor_across_nodes:
        return True
    replica, stage, _ = place
    degree = len(row) // shape.stages
    # Mostly the row lacks nobody, and this is a worker of the group on the very node.
    if degree:
        (_, its_stage, _), member = row[stage * degree]
        if its_stage == stage and member.device.node == homes[place].node:
            return True
    nodes = {member.device.node for each, member in row if each.stage == stage}
    return nodes <= {homes[Coordinate(replica, stage, slot)].node for slot in range(shape.tensor)}


def _slots(row: Row) -> tuple[int, ...]:
    # There may be thousands of workers in incomplete replicas, so the loop is left to C.
    return tuple(map(itemgetter(2), map(itemgetter(0), row)))


def complete_slots(workers: Mapping[int, int], stages: int) -> tuple[int, ...]:
    """Slots that have a worker in every stage; only these can be active. `workers`: by slot."""
    return tuple(sorted(slot for slot, count in workers.items() if count == stages))


def place_workers(
    shape: JobShape, memory: MemoryFit, available: AvailableWorkers, degrees: Mapping[int, int]
) -> Placement | None:
    """Give each incomplete replica in `degrees` that many slots; the other incomplete ones and
    their workers take no part.

    None if the rules or the memory leave a place without a worker.
    """
    free = [*map(_Free, available.idle), *available.surplus]
    placed: dict[int, Row] = {}
    active: dict[int, tuple[int, ...]] = {}
    vacant: list[Coordinate] = []
    arrivals: list[Assignment] = []
    departures = [Assignment(place, member) for member, place, _ in available.surplus if place]
    short = _nodes_short_of_workers(shape, available, degrees)
    for replica, degree in sorted(degrees.items()):
        left = available.incomplete[replica]
        slots = _slots_to_keep(shape, left, degree, short)
        if not memory.fits(len(slots)):
            return None
        staying, leaving = _divide(left.row, left.holding, slots)
        back, idle = _divide(left.returned, left.present, slots)
        if held := len(left.held_slots):
            departures += leaving
            free += [_Free(member, place, held) for place, member in leaving]
        else:
            free += [_Free(member) for _, member in leaving]
        free += [_Free(member) for _, member in idle]
        if slots:
            arrivals += back
            active[replica] = slots
            placed[replica] = tuple(sorted(staying + back)) if back else staying
            vacant += _vacancies(shape, replica, placed[replica], left.present, slots)
    filled = _fill(shape, memory, vacant, placed, active, free)
    if filled is None:
        return None
    arrivals += filled
    came: defaultdict[int, list[Assignment]] = defaultdict(list)
    for each in filled:
        came[each.coordinate.replica].append(each)
    for replica, more in came.items():
        placed[replica] = tuple(sorted(chain(placed[replica], more)))
    return Placement({**available.whole, **placed}, active, arrivals, departures)


def _slots_to_keep(
    shape: JobShape, left: IncompleteReplica, degree: int, short: Set[int]
) -> tuple[int, ...]:
    """The slots that lack fewest workers; then those where most hold state; then those whose
    workers are not on nodes that are `short` of some; then the lowest."""
    if not degree:
        return ()
    there, holding = left.present, left.holding
    if len(complete := complete_slots(there, shape.stages)) == degree:
        return complete
    workers = chain(left.row, left.returned) if short else ()
    wanted = Counter(place.slot for place, member in workers if member.device.node in short)
    ranked = sorted(
        range(shape.tensor), key=lambda slot: (-there[slot], -holding[slot], wanted[slot], slot)
    )
    return tuple(sorted(ranked[:degree]))


def _nodes_short_of_workers(
    shape: JobShape, available: AvailableWorkers, degrees: Mapping[int, int]
) -> frozenset[int]:
    """The nodes of replicas that need more workers, if those must come from the same nodes."""
    if shape.rules.tensor_across_nodes:
        return frozenset()
    left = available.incomplete
    return frozenset[int]().union(
        *(
            left[replica].nodes
            for replica, degree in degrees.items()
            if left[replica].present.total() < degree * shape.stages
        )
    )


def _divide(row: Row, by_slot: Mapping[int, int], slots: Sequence[int]) -> tuple[Row, Row]:
    """The workers of `row` in `slots`, and the others; `by_slot` has all slots that `row` uses."""
    if by_slot.keys() <= (kept := set(slots)):
        return row, ()
    staying = tuple(each for each in row if each[0][2] in kept)
    return staying, tuple(each for each in row if each[0][2] not in kept)


def _vacancies(
    shape: JobShape,
    replica: int,
    row: Iterable[Assignment],
    workers: Mapping[int, int],
    slots: Iterable[int] | None = None,
) -> list[Coordinate]:
    """The places of a replica that nobody of `row` has, by stage; of some `slots`, or of all.

    `workers`: in how many stages each slot has one.
    """
    slots = range(shape.tensor) if slots is None else slots
    lacking = [slot for slot in slots if workers[slot] < shape.stages]
    filled = set(map(itemgetter(0), row)) if any(workers[slot] for slot in lacking) else ()
    places = product((replica,), range(shape.stages), lacking)
    return [Coordinate(*place) for place in places if place not in filled]


def _fill(
    shape: JobShape,
    memory: MemoryFit,
    vacant: Iterable[Coordinate],
    placed: Mapping[int, Iterable[Assignment]],
    active: Mapping[int, Sequence[int]],
    free: Iterable[_Free],
) -> list[Assignment] | None:
    """A free worker for each vacant place; None if there are not enough that may take one."""
    by_node: defaultdict[int, list[_Free]] = defaultdict(list)
    for each in free:
        by_node[each.member.device.node].append(each)
    nodes = sorted(by_node)
    group_nodes: defaultdict[tuple[int, int], set[int]] = defaultdict(set)
    for replica in {place.replica for place in vacant}:
        for place, member in placed[replica]:
            group_nodes[replica, place.stage].add(member.device.node)
    filled: list[Assignment] = []

    def able_on(node: int, place: Coordinate) -> list[_Free]:
        there = by_node.get(node, [])
        if not memory.limit:
            return there
        degree = len(active[place.replica])
        return [each for each in there if memory.fits_both(each.degree, degree)]

    def fill_from(candidates: Sequence[_Free], place: Coordinate) -> bool:
        if not candidates:
            return False
        chosen = min(candidates, key=lambda each: _effort(each, place))
        node = chosen.member.device.node
        by_node[node].remove(chosen)
        filled.append(Assignment(place, chosen.member))
        group_nodes[place.replica, place.stage].add(node)
        return True

    def fill_from_own_nodes(place: Coordinate) -> bool:
        own = group_nodes[place.replica, place.stage]
        return fill_from([each for node in own for each in able_on(node, place)], place)

    def fill_from_another_node(place: Coordinate) -> bool:
        if group_nodes[place.replica, place.stage] and not shape.rules.tensor_across_nodes:
            return False
        return fill_from(max((able_on(node, place) for node in nodes), key=len, default=[]), place)

    # Places that a worker of their own nodes can fill come first, so that no other takes it.
    left = [place for place in vacant if not fill_from_own_nodes(place)]
    complete = all(fill_from_own_nodes(place) or fill_from_another_node(place) for place in left)
    return filled if complete else None


def _effort(free: _Free, place: Coordinate) -> tuple[int, Member]:
    """Sort key: how much it takes to move this worker into the place."""
    if free.held_at is None:
        return 1, free.member
    alike = (free.held_at.stage, free.held_at.slot) == (place.stage, place.slot)
    return (0 if alike else 2), free.member

"""The assignment of workers to positions (replica, pipeline stage, TP slot). Pure.

Workers are assigned once every replica's TP degree is decided. `AvailableWorkers` describes the
workers before the decision: survivors in the positions whose state they hold, free workers at the
vacant positions that prefer their GPUs, and idle workers. Only replicas that lack a worker can
change (`IncompleteReplica`). To give these their degrees, `place_workers` keeps the slots that lack
the fewest workers, vacates the other slots, and fills the remaining vacancies with free workers. A
position that stays active keeps the worker that holds its state. A worker moves only if its slot is
vacated in all stages, and it then sends the state that it held.

A position is filled by its preferred GPU, or else by a worker on a node where its TP group has
members, or else by a worker on the node with the most free workers. If `tensor_across_nodes` is
off, the last option is allowed only for a TP group without members. Ties go first to a worker that
held the same slot and stage in another replica, because it has most of the state that it needs.
They go next to a worker without state, which need not hold two states at once.

The search for degrees places the workers of a large job many times, and hundreds of incomplete
replicas may stay as they are. So a replica's workers are inspected one by one only if the replica
changes.

Replicas that lack no worker never give up workers. Their process groups continue untouched, and the
other replicas recover from them.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from itertools import chain, product
from operator import itemgetter
from typing import NamedTuple

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.placement import Placement, Row
from everstep.elastic.protocol.topology import Member, RankPlacement
from everstep.health.events import DeviceId
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.own_loop.planning.memory import MemoryFit


@dataclass(frozen=True, slots=True)
class IncompleteReplica:
    """The remaining workers of a replica that lacks at least one worker."""

    row: Row
    """The workers that hold the shards of their pipeline stage and TP rank. If no worker holds
    state, these are the workers on the replica's preferred GPUs."""
    returned: Row
    """The unassigned workers on the preferred GPUs of the replica's vacant ranks."""
    held_slots: tuple[int, ...]
    """The TP ranks across which the replica's state is sharded. It is empty if no worker holds any.
    """
    holding: Counter[int]
    """The number of pipeline stages in which each TP rank has a worker of `row`."""
    present: Counter[int]
    """The number of pipeline stages in which each TP rank has a worker of `row` or `returned`."""
    nodes: frozenset[int]
    """The nodes of the workers in `row` and `returned`."""


class _Free(NamedTuple):
    """A worker that can be assigned to any rank.

    If the worker still holds shards, `held_at` is their position (replica, pipeline stage, TP
    rank), and `degree` is the TP degree of that replica.
    """

    member: Member
    held_at: Coordinate | None = None
    degree: int = 0


@dataclass(frozen=True, slots=True)
class AvailableWorkers:
    """The workers that the planner can use, grouped by replica, before it chooses TP degrees.

    `whole` has the replicas that have all their workers, and `incomplete` those that lack a worker.
    `surplus` has the workers of replicas that are removed by scaling down, and `idle` has all other
    workers.
    """

    whole: Mapping[int, Row]
    incomplete: Mapping[int, IncompleteReplica]
    idle: tuple[Member, ...]
    surplus: tuple[_Free, ...] = ()


def workers_on_preferred_devices(
    shape: JobShape, workers: Mapping[DeviceId, Member], preferred: Mapping[Coordinate, DeviceId]
) -> AvailableWorkers:
    """Assign each worker the rank that its GPU has by default, at the start of training."""
    rows: defaultdict[int, list[RankPlacement]] = defaultdict(list)
    for place, device in preferred.items():
        if device in workers:
            rows[place.replica].append(RankPlacement(place, workers[device]))
    idle = workers.keys() - set(preferred.values())
    return available_workers(
        shape,
        {replica: tuple(row) for replica, row in rows.items()},
        {},
        [workers[device] for device in idle],
        preferred,
    )


def survivors_in_place(
    shape: JobShape,
    source: Mapping[int, Row],
    lost: Sequence[RankPlacement],
    free: Collection[Member],
    preferred: Mapping[Coordinate, DeviceId],
) -> AvailableWorkers:
    """Put each surviving worker at the replica, stage and TP rank whose shards it holds.

    `source` says where the workers were before the failure, and `lost` lists the workers among them
    that did not survive. `free` has the workers that hold no state.
    """
    rows = dict(source)
    gone = set(lost)
    for replica in {place.replica for place, _ in lost}:
        rows[replica] = tuple(
            assignment for assignment in source[replica] if assignment not in gone
        )
    return available_workers(shape, rows, source, free, preferred)


def available_workers(
    shape: JobShape,
    rows: Mapping[int, Row],
    source: Mapping[int, Row],
    free: Iterable[Member],
    preferred: Mapping[Coordinate, DeviceId],
) -> AvailableWorkers:
    """Sort the replicas into those that have all their workers and those that lack some.

    `rows` has each replica's remaining workers, which keep their ranks. `source` has each replica's
    workers from when the training state was sharded. An idle (`free`) worker takes the rank that
    its GPU has by default, if that rank is vacant.
    """
    at_home = {member.device: member for member in free}
    whole: dict[int, Row] = {}
    incomplete: dict[int, IncompleteReplica] = {}
    replicas = _replicas_of_size(shape, rows)
    at_risk = _ep_groups_at_risk(shape, replicas, rows)
    for replica in replicas:
        row = rows.get(replica, ())
        held = source.get(replica, ())
        if len(row) == shape.tensor * shape.stages and replica not in at_risk:
            whole[replica] = row
            continue
        # All stages have the same slots, and a row starts with the first stage.
        held_slots = _slots(held[: len(held) // shape.stages]) if row else ()
        # Most incomplete replicas lost no worker this time, so their slots need no counting.
        holding = Counter(dict.fromkeys(held_slots, shape.stages) if row is held else _slots(row))
        returned = tuple(
            RankPlacement(place, at_home.pop(device))
            for place in (_vacancies(shape, replica, row, holding) if at_home else ())
            if (device := preferred.get(place)) in at_home
            and _may_return(shape, place, row, preferred)
        )
        present = holding.copy()
        present.update(_slots(returned))
        # A member's first field is its device, and a device's first field is its node.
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
    """Return the indices of the replicas that belong to the job at its current scale.

    When the job is scaled down, it keeps the replicas or expert-parallel groups that have the most
    workers left, so that little state moves.
    """
    if max(rows, default=0) < shape.replicas:
        return range(shape.replicas)
    size = shape.ep_groups.size if shape.ep_groups else 1
    slots = Counter[int]()
    workers = Counter[int]()
    for replica, row in rows.items():
        slots[replica // size] += len(complete_slots(Counter(_slots(row)), shape.stages))
        workers[replica // size] += len(row)
    ranked = sorted(range(shape.most_replicas // size), key=lambda n: (-slots[n], -workers[n]))
    kept = sorted(ranked[: shape.replicas // size])
    return [ep_group * size + offset for ep_group in kept for offset in range(size)]


def _ep_groups_at_risk(
    shape: JobShape, replicas: Sequence[int], rows: Mapping[int, Row]
) -> Set[int]:
    """Return all replicas of the expert-parallel groups that lack a worker, if memory is limited.

    Such a group may be dropped because its experts do not fit, so even its replicas that have all
    their workers may change.
    """
    ep_groups = shape.ep_groups
    if ep_groups is None or not ep_groups.atoms or not shape.rules.device_memory_bytes:
        return set()
    full = shape.tensor * shape.stages
    incomplete = {
        replica // ep_groups.size for replica in replicas if len(rows.get(replica, ())) < full
    }
    return {replica for replica in replicas if replica // ep_groups.size in incomplete}


def _may_return(
    shape: JobShape, place: Coordinate, row: Row, preferred: Mapping[Coordinate, DeviceId]
) -> bool:
    """Return whether a vacant rank may run again on the GPU that it has when nothing has failed.

    That is allowed if the rest of its TP group is still on the original nodes, or if TP groups may
    span nodes.
    """
    if shape.rules.tensor_across_nodes:
        return True
    replica, stage, _ = place
    degree = len(row) // shape.stages
    # Usually the row lacks no worker, and this one belongs to the TP group and is on that node.
    if degree:
        (_, its_stage, _), member = row[stage * degree]
        if its_stage == stage and member.device.node == preferred[place].node:
            return True
    nodes = {member.device.node for position, member in row if position.stage == stage}
    return nodes <= {
        preferred[Coordinate(replica, stage, slot)].node for slot in range(shape.tensor)
    }


def _slots(row: Row) -> tuple[int, ...]:
    # Incomplete replicas may have thousands of workers, so the loop runs in C.
    return tuple(map(itemgetter(2), map(itemgetter(0), row)))


def complete_slots(workers: Mapping[int, int], stages: int) -> tuple[int, ...]:
    """Return the TP slots that have a worker in every pipeline stage. Only those can train.

    `workers` has the number of workers of each slot.
    """
    return tuple(sorted(slot for slot, count in workers.items() if count == stages))


def place_workers(
    shape: JobShape, memory: MemoryFit, available: AvailableWorkers, degrees: Mapping[int, int]
) -> Placement | None:
    """Assign workers so that each replica in `degrees` runs at that TP degree.

    Other replicas that lack a worker are ignored, and so are their workers. Returns None if the
    placement rules or the memory limit leave a rank without a worker.
    """
    free = [*map(_Free, available.idle), *available.surplus]
    placed: dict[int, Row] = {}
    active: dict[int, tuple[int, ...]] = {}
    vacant: list[Coordinate] = []
    arrivals: list[RankPlacement] = []
    departures = [RankPlacement(place, member) for member, place, _ in available.surplus if place]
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
    came: defaultdict[int, list[RankPlacement]] = defaultdict(list)
    for arrival in filled:
        came[arrival.coordinate.replica].append(arrival)
    for replica, more in came.items():
        placed[replica] = tuple(sorted(chain(placed[replica], more)))
    return Placement({**available.whole, **placed}, active, arrivals, departures)


def _slots_to_keep(
    shape: JobShape, left: IncompleteReplica, degree: int, short: Set[int]
) -> tuple[int, ...]:
    """Choose which `degree` TP ranks a replica keeps, preferring those with the most workers.

    A TP rank needs one worker per pipeline stage. Ties go to the rank with the most workers that
    hold training state, then to the rank with the fewest workers on nodes that are `short` of
    workers, and then to the lowest rank.
    """
    if not degree:
        return ()
    there = left.present
    holding = left.holding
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
    """Return the nodes of the replicas that have too few workers for their TP degree in `degrees`.

    The result is empty if TP groups may span nodes, because a worker on any node can then help.
    """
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
    """Split a replica's workers (`row`) into those whose TP rank is in `slots`, and the rest.

    The keys of `by_slot` are all TP ranks in which the replica has a worker.
    """
    if by_slot.keys() <= (kept := set(slots)):
        return row, ()
    staying = tuple(assignment for assignment in row if assignment[0][2] in kept)
    return staying, tuple(assignment for assignment in row if assignment[0][2] not in kept)


def _vacancies(
    shape: JobShape,
    replica: int,
    row: Iterable[RankPlacement],
    workers: Mapping[int, int],
    slots: Iterable[int] | None = None,
) -> list[Coordinate]:
    """Return the (pipeline stage, TP rank) positions of a replica that have no worker, by stage.

    `row` has the replica's workers, and `workers` counts them per TP rank. If `slots` is given,
    only those TP ranks are checked.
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
    placed: Mapping[int, Iterable[RankPlacement]],
    active: Mapping[int, Sequence[int]],
    free: Iterable[_Free],
) -> list[RankPlacement] | None:
    """Assign a free worker to each rank that lacks one, or return None if too few are eligible."""
    by_node: defaultdict[int, list[_Free]] = defaultdict(list)
    for worker in free:
        by_node[worker.member.device.node].append(worker)
    nodes = sorted(by_node)
    group_nodes: defaultdict[tuple[int, int], set[int]] = defaultdict(set)
    for replica in {place.replica for place in vacant}:
        for place, member in placed[replica]:
            group_nodes[replica, place.stage].add(member.device.node)
    filled: list[RankPlacement] = []

    def able_on(node: int, place: Coordinate) -> list[_Free]:
        there = by_node.get(node, [])
        if not memory.limit:
            return there
        degree = len(active[place.replica])
        return [worker for worker in there if memory.fits_both(worker.degree, degree)]

    def fill_from(candidates: Sequence[_Free], place: Coordinate) -> bool:
        if not candidates:
            return False
        chosen = min(candidates, key=lambda worker: _effort(worker, place))
        node = chosen.member.device.node
        by_node[node].remove(chosen)
        filled.append(RankPlacement(place, chosen.member))
        group_nodes[place.replica, place.stage].add(node)
        return True

    def fill_from_own_nodes(place: Coordinate) -> bool:
        own = group_nodes[place.replica, place.stage]
        return fill_from([worker for node in own for worker in able_on(node, place)], place)

    def fill_from_another_node(place: Coordinate) -> bool:
        if group_nodes[place.replica, place.stage] and not shape.rules.tensor_across_nodes:
            return False
        return fill_from(max((able_on(node, place) for node in nodes), key=len, default=[]), place)

    # Positions that a worker on their own nodes can fill come first, so that no other takes it.
    left = [place for place in vacant if not fill_from_own_nodes(place)]
    complete = all(fill_from_own_nodes(place) or fill_from_another_node(place) for place in left)
    return filled if complete else None


def _effort(free: _Free, place: Coordinate) -> tuple[int, Member]:
    """Return a sort key that puts first the worker that is cheapest to move to `place`.

    A worker with shards of the same pipeline stage and TP rank is cheapest, followed by a worker
    without state.
    """
    if free.held_at is None:
        return 1, free.member
    alike = (free.held_at.stage, free.held_at.slot) == (place.stage, place.slot)
    return (0 if alike else 2), free.member

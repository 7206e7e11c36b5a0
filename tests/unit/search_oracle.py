"""A slow search for the degrees of all replicas: what the planner's own must agree with.

It knows no shortcut. Every replica that is bound to other nodes is of a kind of its own, trades are
tried between all pairs of kinds, and each one is judged by placing all workers again. So its time
grows with the cube of what is broken, and small clusters are enough for it.

`choose` takes what `elastic.planning.plan_choice.choose` does, and returns the same but for words:
the reasons of its alternatives, and of a plan that is impossible, are empty.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from itertools import chain
from math import inf
from typing import NamedTuple

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.memory import MemoryFit, memory_fit
from everstep.elastic.planning.placement import AvailableWorkers as Available
from everstep.elastic.planning.placement import Placement, Row
from everstep.elastic.planning.plan_choice import Choice
from everstep.elastic.planning.throughput import (
    TYPICAL_SLOWNESS,
    Score,
    ThroughputModel,
    copies,
    throughput_model,
)
from everstep.elastic.protocol.plan import Action, Alternative, NoPlan
from everstep.elastic.protocol.topology import Assignment, Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.groups import Coordinate


@dataclass(frozen=True, slots=True)
class AvailableWorkers:
    """Where workers are before degrees are decided.

    `rows`: by replica, the workers that hold the state of their place (where none holds state: the
    workers at home). `returned`: free workers at vacant homes in incomplete replicas. `idle`: all
    other free workers. `held_slots`: the slots among which the state of each incomplete replica is
    divided.
    """

    rows: Mapping[int, Row]
    returned: Mapping[int, Mapping[Coordinate, Member]]
    idle: tuple[Member, ...]
    held_slots: Mapping[int, tuple[int, ...]]

    def fits(self, memory: MemoryFit, replica: int, slots: tuple[int, ...]) -> bool:
        """Whether the replica's workers can go on with these slots, which may change the layout."""
        held = self.held_slots.get(replica, ())
        return memory.fits(len(held), len(slots))


def by_place(given: Available) -> AvailableWorkers:
    """What the planner hands to its search, in the form that this one takes."""
    return AvailableWorkers(
        rows={**given.whole, **{r: left.row for r, left in given.incomplete.items()}},
        returned={r: dict(left.returned) for r, left in given.incomplete.items()},
        idle=given.idle,
        held_slots={r: left.held_slots for r, left in given.incomplete.items()},
    )


def complete_slots(places: Iterable[Coordinate], stages: int) -> tuple[int, ...]:
    """Slots of one replica that have a worker in every stage; only these can be active."""
    found = Counter(place.slot for place in places)
    return tuple(sorted(slot for slot, count in found.items() if count == stages))


class ReplicaKind(NamedTuple):
    """What the planner distinguishes replicas by.

    `degree`: active slots, 0 if it is left out. `slowness`: see TYPICAL_SLOWNESS. `held_degree`:
    the degree at which its survivors hold their state; 0 if no worker is missing, none holds any,
    or memory is unlimited. `nodes`: where it is, if the placement must respect nodes; empty
    otherwise. `incomplete`: it lacks a survivor.
    """

    degree: int
    slowness: int = TYPICAL_SLOWNESS
    held_degree: int = 0
    nodes: tuple[int, ...] = ()
    incomplete: bool = False


class _Free(NamedTuple):
    """A worker that may take a place; `held_at` is the place whose state it holds, `degree` that
    of the replica it held it in."""

    member: Member
    held_at: Coordinate | None
    degree: int


def place_workers(
    shape: JobShape, memory: MemoryFit, available: AvailableWorkers, degrees: Mapping[int, int]
) -> Placement | None:
    """Give each replica in `degrees` that many slots, and leave all others as they are.

    None if the rules or the memory leave a place without a worker.
    """
    free = [_Free(member, None, 0) for member in available.idle]
    places: dict[int, dict[Coordinate, Member]] = {}
    active: dict[int, tuple[int, ...]] = {}
    short = _nodes_short_of_workers(shape, available, degrees)
    for replica, degree in sorted(degrees.items()):
        holders = dict(available.rows.get(replica, ()))
        present = {**available.returned.get(replica, {}), **holders}
        kept = slots_to_keep(shape, available, replica, degree, short)
        if not available.fits(memory, replica, kept):
            return None
        if kept:
            active[replica] = kept
            places[replica] = {p: member for p, member in present.items() if p.slot in kept}
        held = len(available.held_slots.get(replica, ()))
        free += [
            _Free(member, place, held) if place in holders and held else _Free(member, None, 0)
            for place, member in present.items()
            if place.slot not in kept
        ]
    if not _fill(shape, memory, places, active, free):
        return None
    rows = {replica: row for replica, row in available.rows.items() if replica not in degrees}
    for replica, filled in places.items():
        rows[replica] = tuple(Assignment(place, filled[place]) for place in sorted(filled))
    return Placement(rows, active, (), ())


def slots_to_keep(
    shape: JobShape,
    available: AvailableWorkers,
    replica: int,
    degree: int,
    short: Set[int] = frozenset(),
) -> tuple[int, ...]:
    """The slots that lack fewest workers; then those where most hold state; then those whose
    workers are not on nodes that are `short` of some; then the lowest."""
    if not degree:
        return ()
    row, returned = available.rows.get(replica, ()), available.returned.get(replica, {})
    holding = Counter(place.slot for place, _ in row)
    there = holding + Counter(place.slot for place in returned)
    present = chain(row, returned.items())
    wanted = Counter(place.slot for place, member in present if member.device.node in short)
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
    short = set[int]()
    for replica, degree in degrees.items():
        row, returned = available.rows.get(replica, ()), available.returned.get(replica, {})
        if len(row) + len(returned) < degree * shape.stages:
            short.update(member.device.node for _, member in chain(row, returned.items()))
    return frozenset(short)


def _fill(
    shape: JobShape,
    memory: MemoryFit,
    places: Mapping[int, dict[Coordinate, Member]],
    active: Mapping[int, Sequence[int]],
    free: Iterable[_Free],
) -> bool:
    """Put free workers in all active places that lack one; returns whether there are enough."""
    by_node: defaultdict[int, list[_Free]] = defaultdict(list)
    for each in free:
        by_node[each.member.device.node].append(each)
    vacant = [
        place
        for replica, slots in active.items()
        for stage in range(shape.stages)
        for slot in slots
        if (place := Coordinate(replica, stage, slot)) not in places[replica]
    ]
    group_nodes: defaultdict[tuple[int, int], set[int]] = defaultdict(set)
    for replica in {place.replica for place in vacant}:
        for place, member in places[replica].items():
            group_nodes[replica, place.stage].add(member.device.node)

    def able_on(node: int, place: Coordinate) -> list[_Free]:
        degree = len(active[place.replica])
        return [each for each in by_node.get(node, ()) if memory.fits_both(each.degree, degree)]

    def fill_from(candidates: Sequence[_Free], place: Coordinate) -> bool:
        if not candidates:
            return False
        chosen = min(candidates, key=lambda each: _effort(each, place))
        node = chosen.member.device.node
        by_node[node].remove(chosen)
        places[place.replica][place] = chosen.member
        group_nodes[place.replica, place.stage].add(node)
        return True

    def fill_from_own_nodes(place: Coordinate) -> bool:
        nodes = group_nodes[place.replica, place.stage]
        return fill_from([each for node in nodes for each in able_on(node, place)], place)

    def fill_from_another_node(place: Coordinate) -> bool:
        if group_nodes[place.replica, place.stage] and not shape.rules.tensor_across_nodes:
            return False
        able = [able_on(node, place) for node in sorted(by_node)]
        return fill_from(max(able, key=len, default=[]), place)

    # Places that a worker of their own nodes can fill come first, so that no other takes it.
    left = [place for place in vacant if not fill_from_own_nodes(place)]
    return all(fill_from_own_nodes(place) or fill_from_another_node(place) for place in left)


def _effort(free: _Free, place: Coordinate) -> tuple[int, Member]:
    """Sort key: how much it takes to move this worker into the place."""
    if free.held_at is None:
        return 1, free.member
    alike = (free.held_at.stage, free.held_at.slot) == (place.stage, place.slot)
    return (0 if alike else 2), free.member


MAX_ROUNDS = 256
"""Rounds of one climb: more would not pay for the time that they take."""

Allocation = Mapping[int, ReplicaKind]
"""Every replica by its number, with degree 0 where it is left out."""


class _Trade(NamedTuple):
    """A replica like `giver` gives `given` slots up (None: free workers are used), and one like
    `receiver` gets `received` (None: none does)."""

    giver: ReplicaKind | None
    given: int
    receiver: ReplicaKind | None
    received: int


@dataclass(frozen=True, slots=True)
class Search:
    """What all questions of one decision have in common."""

    shape: JobShape
    model: ThroughputModel
    memory: MemoryFit
    available: AvailableWorkers

    def place(self, allocation: Allocation) -> Placement | None:
        """The workers of every place; None if there is no way to fill them all."""
        size = self.shape.tensor * self.shape.stages
        rows = self.available.rows
        changed = {
            replica: kind.degree
            for replica, kind in allocation.items()
            if kind.degree < self.shape.tensor or len(rows.get(replica, ())) < size
        }
        return place_workers(self.shape, self.memory, self.available, changed)

    def throughput(self, allocation: Allocation) -> float:
        """Samples a second relative to full strength."""
        return self.model.throughput(Counter(allocation.values()))

    def copies(self, allocation: Allocation) -> int:
        """Copies of the state, counted up to 2."""
        return copies(Counter(allocation.values()))

    def count_free(self, allocation: Allocation) -> int:
        """How many workers have no place in `allocation`."""
        rows, returned = self.available.rows, self.available.returned
        workers = len(self.available.idle)
        workers += sum(map(len, rows.values())) + sum(map(len, returned.values()))
        return workers - self.shape.stages * sum(kind.degree for kind in allocation.values())


def present_allocation(
    search: Search, homes: Mapping[Coordinate, DeviceId], slowness: Mapping[int, int]
) -> dict[int, ReplicaKind]:
    """The replicas with the slots that are complete if no worker changes its place."""
    shape, available = search.shape, search.available
    allocation: dict[int, ReplicaKind] = {}
    for replica in range(shape.replicas):
        row = available.rows.get(replica, ())
        present: dict[Coordinate, Member] = {}
        degree = shape.tensor
        if incomplete := len(row) < shape.tensor * shape.stages:
            present = {**dict(row), **available.returned.get(replica, {})}
            degree = len(complete_slots(present, shape.stages))
        nodes: tuple[int, ...] = ()
        if not shape.rules.tensor_across_nodes:
            home = homes.get(Coordinate(replica, 0, 0))
            there = {member.device.node for member in present.values()}
            nodes = tuple(sorted(there)) or ((home.node,) if home else ())
        allocation[replica] = ReplicaKind(
            degree,
            slowness.get(replica, TYPICAL_SLOWNESS),
            len(available.held_slots.get(replica, ())) if search.memory.limit else 0,
            nodes,
            incomplete,
        )
    return allocation


def without_returned(search: Search, present: Allocation) -> Allocation:
    """`present` with the slots of those workers only that hold state."""
    rows, stages = search.available.rows, search.shape.stages
    return {
        replica: kind._replace(degree=len(complete_slots(dict(rows.get(replica, ())), stages)))
        if kind.incomplete
        else kind
        for replica, kind in present.items()
    }


def within_memory(search: Search, allocation: Allocation) -> Allocation:
    """`allocation` without the replicas whose devices have too little memory for it."""
    shape, memory, available = search.shape, search.memory, search.available
    if not memory.limit:
        return allocation

    def fits(replica: int, kind: ReplicaKind) -> bool:
        if not kind.incomplete or not kind.degree:
            return memory.fits(0, kind.degree)
        slots = slots_to_keep(shape, available, replica, kind.degree)
        return available.fits(memory, replica, slots)

    return {
        replica: kind if fits(replica, kind) else kind._replace(degree=0)
        for replica, kind in allocation.items()
    }


def best(search: Search, allocations: Iterable[Allocation]) -> Allocation:
    """The first of those with the highest score."""
    return max(allocations, key=lambda each: search.model.score(Counter(each.values())) or (-inf,))


def incomplete_and_active(kind: ReplicaKind) -> bool:
    """Whether a replica has active slots that it may give to others."""
    return kind.degree > 0 and kind.incomplete


def improve(
    search: Search,
    allocation: Allocation,
    *,
    may_give: Callable[[ReplicaKind], bool] = lambda kind: False,
    may_receive: Callable[[ReplicaKind], bool] = lambda kind: True,
) -> Allocation:
    """Make the best trade, again and again, until none helps.

    Only replicas that `may_give` lose active slots (by default none), and only those that
    `may_receive` get any (by default all). Free workers are given away also where that changes no
    score: a smaller part needs less memory, and it exists once more.
    """
    for _ in range(MAX_ROUNDS):
        counts = Counter(allocation.values())
        now = search.model.score(counts)
        better: list[tuple[Score, _Trade]] = []
        free_slots = search.count_free(allocation) // search.shape.stages
        kinds = sorted(counts)
        givers = [kind for kind in kinds if may_give(kind)]
        receivers = [kind for kind in kinds if may_receive(kind)]
        for trade in _trades(search, counts, givers, receivers, free_slots):
            score = search.model.score(_counts_after(counts, trade))
            free = trade.giver is None
            if score is not None and (now is None or score > now or (free and score == now)):
                better.append((score, trade))
        # The sort is stable: of equal trades the one that is tried first.
        better.sort(key=lambda each: each[0], reverse=True)
        for _, trade in better:
            changed = _apply(search, allocation, trade)
            if _is_unrestricted(search) or search.place(changed) is not None:
                allocation = changed
                break
        else:
            return allocation
    return allocation


def giving_up_one(search: Search, allocation: Allocation) -> Iterator[Allocation]:
    """Give up one incomplete replica of each kind, and share its workers among the active ones."""
    last = {k: replica for replica, k in allocation.items() if incomplete_and_active(k)}
    for kind, replica in sorted(last.items()):
        without = {**allocation, replica: kind._replace(degree=0)}
        # Else it could win them back one by one, where only all of them together help the others.
        yield improve(search, without, may_receive=lambda kind: kind.degree > 0)


def levelled(search: Search, allocation: Allocation) -> Allocation:
    """The slots of incomplete replicas dealt out in turn, if that is faster and possible."""
    shape = search.shape
    level = {r: k._replace(degree=0) if k.incomplete else k for r, k in allocation.items()}
    order = sorted((r for r in level if level[r].incomplete), key=lambda r: -allocation[r].degree)
    for replica in (order * shape.tensor)[: search.count_free(level) // shape.stages]:
        level[replica] = level[replica]._replace(degree=level[replica].degree + 1)
    if search.throughput(level) > search.throughput(allocation) and search.place(level):
        return best(search, (allocation, level))
    return allocation


def _is_unrestricted(search: Search) -> bool:
    """Whether any worker can take any place."""
    return search.shape.rules.tensor_across_nodes and not search.memory.limit


def _trades(
    search: Search,
    counts: Mapping[ReplicaKind, int],
    givers: Sequence[ReplicaKind],
    receivers: Sequence[ReplicaKind],
    free: int,
) -> Iterator[_Trade]:
    """All trades of one giver and one receiver that memory allows; `free` slots have workers that
    no replica uses."""
    fits, tensor = search.memory.fits, search.shape.tensor
    for receiver in receivers:
        for received in range(1, tensor - receiver.degree + 1):
            if not fits(receiver.held_degree, receiver.degree + received):
                continue
            if received <= free:
                yield _Trade(None, 0, receiver, received)
            # The free workers may all be on nodes where they cannot help.
            parts = {received - free, 0 if _is_unrestricted(search) else received}
            for giver in givers:
                able = {part for part in parts if 0 < part <= giver.degree}
                if not able or (giver == receiver and counts[giver] < 2):
                    continue
                for given in sorted(able | {giver.degree}):
                    if given == giver.degree or fits(giver.held_degree, giver.degree - given):
                        yield _Trade(giver, given, receiver, received)
    for giver in givers:
        yield _Trade(giver, giver.degree, None, 0)


def _counts_after(counts: Mapping[ReplicaKind, int], trade: _Trade) -> Counter[ReplicaKind]:
    """The number of replicas of each kind when `trade` is made."""
    after = Counter(counts)
    for kind, change in ((trade.giver, -trade.given), (trade.receiver, trade.received)):
        if kind is not None:
            after[kind] -= 1
            after[kind._replace(degree=kind.degree + change)] += 1
    return +after


def _apply(search: Search, allocation: Allocation, trade: _Trade) -> Allocation:
    """Make `trade`: the first replica of its kind that lacks least receives, the last gives."""
    changed = dict(allocation)
    if trade.giver is not None:
        giver = max(replica for replica, kind in allocation.items() if kind == trade.giver)
        changed[giver] = trade.giver._replace(degree=trade.giver.degree - trade.given)
    if trade.receiver is not None:
        receivers = [replica for replica, kind in changed.items() if kind == trade.receiver]
        rows, returned = search.available.rows, search.available.returned

        def present(replica: int) -> int:
            return len(rows.get(replica, ())) + len(returned.get(replica, ()))

        receiver = min(receivers, key=lambda replica: (-present(replica), replica))
        degree = trade.receiver.degree + trade.received
        changed[receiver] = trade.receiver._replace(degree=degree)
    return changed


def choose(
    shape: JobShape,
    given: Available,
    homes: Mapping[Coordinate, DeviceId],
    slowness: Mapping[int, int],
) -> Choice | NoPlan:
    """The best placement that is found; NoPlan if none is possible.

    `slowness` is that of `elastic.planning.throughput.relative_slowness`.
    """
    search = Search(shape, throughput_model(shape, slowness), memory_fit(shape), by_place(given))
    present = present_allocation(search, homes, slowness)
    survivors = within_memory(search, without_returned(search, present))
    fit = within_memory(search, present)
    steady = improve(search, fit)
    traded = improve(search, steady, may_give=incomplete_and_active)
    traded = levelled(search, best(search, (traded, *giving_up_one(search, steady), survivors)))
    gain = search.throughput(traded) - search.throughput(steady)
    safer = search.copies(traded) > search.copies(steady)
    worthwhile = safer or gain * shape.replicas >= shape.rules.least_gain
    chosen = traded if worthwhile else steady
    placement = search.place(chosen)
    if placement is None or not placement.rows:
        return NoPlan("")
    alternatives = (
        *_too_large(search, present, fit, chosen),
        *_other_result(search, steady, traded, worthwhile),
        *_survivors_only(search, survivors, chosen),
        *_without_reduced(search, chosen),
        *_with_all_slots(search, chosen),
    )
    return Choice(placement, alternatives)


# What else was possible, or would have been.


def _too_large(
    search: Search, present: Allocation, fit: Allocation, chosen: Allocation
) -> Iterator[Alternative]:
    """The present degree of a replica that memory does not allow."""
    for replica, kind in present.items():
        if chosen[replica].degree < kind.degree and fit[replica] != kind:
            yield _alternative(search, Action.REDUCE_TP, {**chosen, replica: kind})
            return


def _other_result(
    search: Search, steady: Allocation, traded: Allocation, worthwhile: bool
) -> Iterator[Alternative]:
    """The steady result if the traded one was chosen, and the other way round."""
    if traded != steady:
        yield _alternative(search, Action.REDUCE_TP, steady if worthwhile else traded)


def _survivors_only(
    search: Search, survivors: Allocation, chosen: Allocation
) -> Iterator[Alternative]:
    """No place for a worker that holds no state."""
    fewer = sum(k.degree for k in survivors.values()) < sum(k.degree for k in chosen.values())
    if fewer and any(kind.degree for kind in survivors.values()):
        yield _alternative(search, Action.REDUCE_TP, survivors)


def _without_reduced(search: Search, chosen: Allocation) -> Iterator[Alternative]:
    """Only the replicas at full degree."""
    tensor = search.shape.tensor
    rest = {r: k if k.degree == tensor else k._replace(degree=0) for r, k in chosen.items()}
    if rest != chosen and any(kind.degree for kind in rest.values()):
        yield _alternative(search, Action.DROP_REPLICA, rest)


def _with_all_slots(search: Search, chosen: Allocation) -> Iterator[Alternative]:
    """Every replica at full degree, if there were the workers for it."""
    whole = {r: kind._replace(degree=search.shape.tensor) for r, kind in chosen.items()}
    if whole != chosen:
        yield _alternative(search, Action.SWAP_SPARE, whole)


def _alternative(search: Search, action: Action, allocation: Allocation) -> Alternative:
    return Alternative(action, search.throughput(allocation), "")

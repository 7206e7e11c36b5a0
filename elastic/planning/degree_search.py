"""At which degree each replica runs: a search for two copies and the highest throughput.

Pure. An `Allocation` gives every incomplete replica a degree; the others go on as they are, and are
what the incomplete ones recover from. Workers are alike but for where they are, so the search
counts slots; `elastic.planning.placement` then finds which worker gets which place. `improve` is a
hill climb from a given allocation: in every round it tries, for each two kinds of replicas, to give
some slots to one of them, from the free workers or from the other, and makes the trade with the
best score (`elastic.planning.throughput`). Giving free workers away costs nothing.

A round costs as much as there are kinds, not replicas. Where the placement must respect nodes, most
incomplete replicas have nobody on their nodes whom they could use, and nobody else could use their
workers there: these are alike wherever they are (`_helpful_nodes`).

A trade counts only if all workers can be placed then. What was found impossible is not asked again,
and after MAX_PLACEMENTS questions the search takes what it has: the plan says so.

Why a replica has its degree: `elastic.planning.plan_choice` starts the climbs, chooses between
their results, and says in the plan's alternatives why it rejected the other one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from itertools import chain
from math import inf
from typing import NamedTuple

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.memory import MemoryFit
from everstep.elastic.planning.placement import (
    AvailableWorkers,
    Placement,
    complete_slots,
    place_workers,
    slots_to_keep,
)
from everstep.elastic.planning.throughput import (
    TYPICAL_SLOWNESS,
    ReplicaKind,
    Score,
    ThroughputModel,
    copies,
)
from everstep.health.events import DeviceId
from everstep.ntp.layout.groups import Coordinate

MAX_ROUNDS = 256
"""Rounds of one climb: more would not pay for the time that they take."""

MAX_PLACEMENTS = 1000
"""How often one search may ask whether the workers can be placed."""

Allocation = Mapping[int, ReplicaKind]
"""Every incomplete replica by its number, with degree 0 where it is left out."""


class _Trade(NamedTuple):
    """A replica like `giver` gives `given` slots up (None: free workers are used), and one like
    `receiver` gets `received` (None: none does)."""

    giver: ReplicaKind | None
    given: int
    receiver: ReplicaKind | None
    received: int


@dataclass(slots=True)
class Search:
    """What all questions of one decision have in common.

    `whole` counts the replicas that lack nobody. `nodes`: where each incomplete one is, ascending;
    nowhere if the placement need not respect nodes. `regions`: of each of these nodes, those that
    it is connected with by replicas that are on several. `workers`: how many are not
    in whole replicas. `cut_short`: the search ended at one of its limits, where there may have been
    more to gain.
    """

    shape: JobShape
    model: ThroughputModel
    memory: MemoryFit
    available: AvailableWorkers
    whole: Counter[ReplicaKind]
    nodes: Mapping[int, tuple[int, ...]]
    regions: Mapping[int, Set[int]]
    workers: int
    cut_short: bool = False
    _possible: dict[tuple[int, ...], bool] = field(default_factory=dict)

    def place(self, allocation: Allocation) -> Placement | None:
        """The workers of every place; None if there is no way to fill them all."""
        degrees = {replica: kind.degree for replica, kind in allocation.items()}
        return place_workers(self.shape, self.memory, self.available, degrees)

    def can_place(self, allocation: Allocation) -> bool:
        """Whether all places can be filled; no, if this was asked too often."""
        if self.is_unrestricted:
            return True
        degrees = tuple(kind.degree for kind in allocation.values())
        if degrees not in self._possible:
            if len(self._possible) == MAX_PLACEMENTS:
                self.cut_short = True
                return False
            self._possible[degrees] = self.place(allocation) is not None
        return self._possible[degrees]

    @property
    def is_unrestricted(self) -> bool:
        """Whether any worker can take any place."""
        return self.shape.rules.tensor_across_nodes and not self.memory.limit

    def are_connected(self, some: Sequence[int], others: Sequence[int]) -> bool:
        """Whether workers that leave some nodes can help on others, maybe by way of replicas that
        are on several."""
        return any(not self.regions[node].isdisjoint(others) for node in some[:1])

    def kinds(self, allocation: Allocation) -> dict[ReplicaKind, int]:
        """The kinds of incomplete replicas, in the order in which they are tried, each with the
        replica that gives: that on the first nodes, if the placement must respect these, and of
        several the last."""
        first: dict[ReplicaKind, int] = {}
        for replica in sorted(allocation, key=lambda each: (self.nodes[each], -each)):
            first.setdefault(allocation[replica], replica)
        return dict(sorted(first.items(), key=lambda each: (each[0][:3], self.nodes[each[1]])))

    def count(self, allocation: Allocation) -> Counter[ReplicaKind]:
        """How many replicas there are of each kind, the whole ones included."""
        return self.whole + Counter(allocation.values())

    def score(self, allocation: Allocation) -> Score | None:
        """For comparing; None if these replicas cannot share the batch."""
        return self.model.score(self.count(allocation))

    def throughput(self, allocation: Allocation) -> float:
        """Samples a second relative to full strength."""
        return self.model.throughput(self.count(allocation))

    def copies(self, allocation: Allocation) -> int:
        """Copies of the state, counted up to 2."""
        return copies(self.count(allocation))

    def count_free(self, allocation: Allocation) -> int:
        """How many workers have no place in `allocation`."""
        return self.workers - self.shape.stages * sum(kind.degree for kind in allocation.values())


def start_search(
    shape: JobShape,
    model: ThroughputModel,
    memory: MemoryFit,
    available: AvailableWorkers,
    homes: Mapping[Coordinate, DeviceId],
    slowness: Mapping[int, int],
) -> Search:
    """`slowness` is that of `elastic.planning.throughput.relative_slowness`."""
    paces = Counter(slowness.get(replica, TYPICAL_SLOWNESS) for replica in available.whole)
    whole = Counter({ReplicaKind(shape.tensor, pace): count for pace, count in paces.items()})
    nodes: dict[int, tuple[int, ...]] = dict.fromkeys(available.incomplete, ())
    if not shape.rules.tensor_across_nodes:
        for replica, left in available.incomplete.items():
            nodes[replica] = tuple(sorted(left.nodes)) or (homes[Coordinate(replica, 0, 0)].node,)
    regions: dict[int, Set[int]] = {}
    for own in nodes.values():
        region = frozenset(own).union(*(regions.get(node, ()) for node in own))
        regions |= dict.fromkeys(region, region)
    workers = len(available.idle)
    workers += sum(left.present.total() for left in available.incomplete.values())
    return Search(shape, model, memory, available, whole, nodes, regions, workers)


def present_allocation(search: Search, slowness: Mapping[int, int]) -> dict[int, ReplicaKind]:
    """The replicas with the slots that are complete if no worker changes its place."""
    shape, incomplete = search.shape, search.available.incomplete
    degrees = {
        replica: len(complete_slots(left.present, shape.stages))
        for replica, left in incomplete.items()
    }
    nodes = _helpful_nodes(search, degrees)
    across = shape.rules.tensor_across_nodes
    return {
        replica: ReplicaKind(
            degree,
            slowness.get(replica, TYPICAL_SLOWNESS),
            len(incomplete[replica].held_slots) if search.memory.limit else 0,
            nodes.get(replica, ()),
            most=shape.tensor if across or replica in nodes else degree,
            anywhere=across or not _can_stay(search, replica, degree),
        )
        for replica, degree in degrees.items()
    }


def _helpful_nodes(search: Search, degrees: Mapping[int, int]) -> dict[int, tuple[int, ...]]:
    """Where each replica is, if it could get more than its present degree there, or help others.

    Missing are those that share their nodes with no other incomplete replica, and cannot do better
    with the workers there. If the placement need not respect nodes, all are missing.
    """
    shape, available, nodes = search.shape, search.available, search.nodes
    if shape.rules.tensor_across_nodes:
        return {}
    residents = Counter(chain.from_iterable(nodes.values()))
    idle = Counter(member.device.node for member in available.idle)
    unlimited = MemoryFit((), 0)

    def can_grow(replica: int, degree: int) -> bool:
        workers = available.incomplete[replica].present.total()
        workers += sum(idle[node] for node in nodes[replica])
        more = range(degree + 1, workers // shape.stages + 1)
        return any(place_workers(shape, unlimited, available, {replica: each}) for each in more)

    return {
        replica: nodes[replica]
        for replica, degree in degrees.items()
        if not _can_stay(search, replica, degree)
        or any(residents[node] > 1 for node in nodes[replica])
        or can_grow(replica, degree)
    }


def _can_stay(search: Search, replica: int, degree: int) -> bool:
    """Whether a replica can go on at its present degree."""
    if not degree or not search.memory.limit:
        return degree > 0
    left = search.available.incomplete[replica]
    return left.fits(search.memory, slots_to_keep(search.shape, left, degree))


def without_returned(search: Search, present: Allocation) -> Allocation:
    """`present` with the slots of those workers only that hold state."""
    incomplete, stages = search.available.incomplete, search.shape.stages
    return {
        replica: kind._replace(degree=len(complete_slots(incomplete[replica].holding, stages)))
        for replica, kind in present.items()
    }


def within_memory(search: Search, allocation: Allocation) -> Allocation:
    """`allocation` without the replicas whose devices have too little memory for it."""
    return {
        replica: kind if _can_stay(search, replica, kind.degree) else kind._replace(degree=0)
        for replica, kind in allocation.items()
    }


def best(search: Search, allocations: Iterable[Allocation]) -> Allocation:
    """The first of those with the highest score."""
    return max(allocations, key=lambda each: search.score(each) or (-inf,))


def is_active(kind: ReplicaKind) -> bool:
    """Whether a replica has active slots."""
    return kind.degree > 0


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
        counts = search.count(allocation)
        now = search.model.score(counts)
        better: list[tuple[Score, _Trade]] = []
        kinds = search.kinds(allocation)
        free_slots = search.count_free(allocation) // search.shape.stages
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
            changed = _apply(search, allocation, trade, kinds)
            if search.can_place(changed):
                allocation = changed
                break
        else:
            return allocation
    search.cut_short = True
    return allocation


def giving_up_one(search: Search, allocation: Allocation) -> Iterator[Allocation]:
    """Give up one replica of each kind, and share its workers among the active ones."""
    for kind, replica in search.kinds(allocation).items():
        if not is_active(kind):
            continue
        without = {**allocation, replica: kind._replace(degree=0)}
        # Else it could win them back one by one, where only all of them together help the others.
        yield improve(search, without, may_receive=is_active)


def levelled(search: Search, allocation: Allocation) -> Allocation:
    """All incomplete replicas at one degree or the next, if that is faster than `allocation`.

    A climb misses it where only several trades together help: three samples take as long at
    TP3+TP2+TP1 as at TP3+TP3, or longer, and far less at TP2+TP2+TP2.
    """
    each, more = divmod(search.workers // search.shape.stages, len(allocation) or 1)
    larger = set(sorted(allocation, key=lambda replica: -allocation[replica].degree)[:more])
    level = {
        replica: kind._replace(degree=min(search.shape.tensor, each + (replica in larger)))
        for replica, kind in allocation.items()
    }
    is_faster = search.throughput(level) > search.throughput(allocation)
    return (
        best(search, (allocation, level)) if is_faster and search.can_place(level) else allocation
    )


def _trades(
    search: Search,
    counts: Mapping[ReplicaKind, int],
    givers: Sequence[ReplicaKind],
    receivers: Sequence[ReplicaKind],
    free: int,
) -> Iterator[_Trade]:
    """All trades of one giver and one receiver that memory allows, and that may be possible; `free`
    slots have workers that no replica uses."""
    fits = search.memory.fits
    # Such a group may pass workers on between nodes that no other replica connects.
    anywhere = any(kind.anywhere and kind.degree for kind in counts)
    for receiver in receivers:
        near = [
            giver
            for giver in givers
            if anywhere or receiver.anywhere or search.are_connected(giver.nodes, receiver.nodes)
        ]
        for received in range(1, receiver.most - receiver.degree + 1):
            if not fits(receiver.held_degree, receiver.degree + received):
                continue
            if received <= free:
                yield _Trade(None, 0, receiver, received)
            # The free workers may all be on nodes where they cannot help.
            parts = {received - free, 0 if search.is_unrestricted else received}
            for giver in near:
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


def _apply(
    search: Search, allocation: Allocation, trade: _Trade, givers: Mapping[ReplicaKind, int]
) -> Allocation:
    """Make `trade`: one of `givers` gives, and the first of its kind that lacks least receives."""
    changed = dict(allocation)
    if trade.giver is not None:
        changed[givers[trade.giver]] = trade.giver._replace(degree=trade.giver.degree - trade.given)
    if trade.receiver is not None:
        receivers = [replica for replica, kind in changed.items() if kind == trade.receiver]
        incomplete = search.available.incomplete
        receiver = min(receivers, key=lambda each: (-incomplete[each].present.total(), each))
        degree = trade.receiver.degree + trade.received
        changed[receiver] = trade.receiver._replace(degree=degree)
    return changed

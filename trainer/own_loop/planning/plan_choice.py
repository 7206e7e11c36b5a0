"""The choice of each replica's TP degree, with the reasons against the alternatives. Pure.

Only replicas that lack a worker change. If its memory allows, each keeps the TP slots that have a
worker in every stage. Workers without a position then go where they help most
(`trainer.own_loop.planning.throughput`), one replica at a time. Replicas that slow down the others
are dropped if that gains `least_gain` of one replica's throughput. A replica that continues never
loses an active slot here. Swaps between reduced-TP replicas come later, in a separate plan
(`trainer.own_loop.planning.consolidation`). An EP group is dropped if its ranks lack the memory for
the experts that they would adopt.

Workers differ only in their location, so this module just counts slots.
`place_workers` finds out whether and how the workers can fill them. After
`MAX_TRIALS` placement attempts, the search returns its best result so far, and the plan's reason
says so.

Rejected and impossible choices become the plan's alternatives, each with its throughput and the
reason against it. The plan's reason describes the changes since the previous plan
(`elastic.planning.explain`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import chain

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.placement import Choice, Placement
from everstep.elastic.protocol.plan import Action, Alternative, NoPlan
from everstep.trainer.own_loop.planning.memory import (
    MemoryFit,
    full_ep_group_problem,
    memory_fit,
    overfull_ep_groups,
)
from everstep.trainer.own_loop.planning.place_workers import (
    AvailableWorkers,
    complete_slots,
    place_workers,
)
from everstep.trainer.own_loop.planning.shard_holders import shard_count
from everstep.trainer.own_loop.planning.throughput import (
    ReplicaKind,
    Score,
    copies,
    throughput_model,
)

MAX_TRIALS = 1000
"""The most times that one search may try another TP degree for a replica."""

Degrees = Mapping[int, int]
"""The TP degree of each incomplete replica. A dropped replica has degree 0."""


class _Search:
    """The shared inputs and helpers of one search for the best TP degree of each replica."""

    def __init__(
        self,
        shape: JobShape,
        available: AvailableWorkers,
        slowness: Mapping[int, int],
        memory: MemoryFit,
    ) -> None:
        self.shape, self.available = shape, available
        self.memory = memory
        self.model = throughput_model(shape, slowness)
        self.trials = 0
        self._whole = self.model.count(dict.fromkeys(available.whole, shape.tensor))
        held = (len(left.held_slots) for left in available.incomplete.values())
        surplus = (worker.degree for worker in available.surplus)
        self._lowest_held = min(filter(None, chain(held, surplus)), default=shape.tensor)
        self._workers = len(available.idle) + len(available.surplus)
        self._workers += sum(left.present.total() for left in available.incomplete.values())

    def place(self, degrees: Degrees) -> Placement | None:
        """Assign a worker to every rank at these TP degrees, or return None if impossible."""
        return place_workers(self.shape, self.memory, self.available, degrees)

    def can_place(self, degrees: Degrees) -> bool:
        """Return whether the node and memory limits allow a worker on each rank at these degrees.

        The caller must check that there are enough workers in total.
        """
        self.trials += 1
        # Placing is slow, and usually any worker can take any position.
        lowest = min(self._lowest_held, *filter(None, degrees.values()), self.shape.tensor)
        fullest = max(lowest, self.shape.tensor, key=self.memory.held.__getitem__)
        is_free = self.shape.rules.tensor_across_nodes and self.memory.fits_both(fullest, fullest)
        return is_free or self.place(degrees) is not None

    def count(self, degrees: Degrees) -> Counter[ReplicaKind]:
        """Count all replicas by TP degree and speed, including those that lack no worker."""
        return self._whole + self.model.count(degrees)

    def score(self, degrees: Degrees) -> Score:
        """Rate this choice of TP degrees, where higher is better.

        Keeping a second copy of the model matters most, and throughput comes next.
        """
        return self.model.score(self.count(degrees))

    def throughput(self, degrees: Degrees) -> float:
        """Return the throughput at these TP degrees, relative to the job without failures."""
        return self.model.throughput(self.count(degrees))

    def count_free(self, degrees: Degrees) -> int:
        """Count the workers that stay unused at these TP degrees."""
        return self._workers - self.shape.stages * sum(degrees.values())


def choose(
    shape: JobShape, available: AvailableWorkers, slowness: Mapping[int, int]
) -> Choice | NoPlan:
    """Choose each replica's TP degree and workers, or return NoPlan if the job cannot run.

    `slowness` rates the measured speed of each replica (see
    `trainer.own_loop.planning.throughput.relative_slowness`).
    """
    choice = _choose(_Search(shape, available, slowness, memory_fit(shape)))
    if isinstance(choice, NoPlan) or not (
        shape.optimizer_copies and shape.rules.device_memory_bytes
    ):
        return choice
    rows = choice.placement.rows.values()
    alike = Counter(
        tuple(place.slot for place, _ in row[: len(row) // shape.stages]) for row in rows
    )
    memory = memory_fit(shape, has_shards=False)
    if shard_count(max(alike.values()), shape.optimizer_copies) or all(
        map(memory.fits, map(len, alike))
    ):
        return choice
    # Too few replicas share a layout to shard the optimizer, so reduced-TP ones cannot be guests.
    fitting = _choose(_Search(shape, available, slowness, memory))
    return choice if isinstance(fitting, NoPlan) else fitting


def _choose(search: _Search) -> Choice | NoPlan:
    shape, left = search.shape, search.available.incomplete
    present = {r: len(complete_slots(left[r].present, shape.stages)) for r in left}
    if not search.memory.fits(shape.tensor):
        return NoPlan(full_ep_group_problem(shape) or _why_impossible(search, present))
    fit = {r: d * search.memory.fits(d) for r, d in present.items()}
    most = _highest_degrees(search, fit)
    survivors = {r: min(fit[r], len(complete_slots(left[r].holding, shape.stages))) for r in left}
    starts = [fit, *_levelled(search, fit, survivors, most)]
    if copies(search.count(fit)) < 2:
        # A returned GPU is worth more in a second copy of the state than in its old position.
        starts.append(survivors)
    grown = max((_grown(search, start, most) for start in starts), key=search.score)
    steady = _without_overfull(search, grown, most)
    others = (e for e in _without_slowest(search, steady, most) if not overfull_ep_groups(shape, e))
    fewer = max((steady, *others), key=search.score)
    gain = search.throughput(fewer) - search.throughput(steady)
    chosen = fewer if gain * shape.replicas >= shape.rules.least_gain else steady
    placement = search.place(chosen)
    overfull = overfull_ep_groups(shape, grown).values()
    if placement is None or not placement.rows:
        return NoPlan(next(iter(overfull), None) or _why_impossible(search, present))
    alternatives = (
        *(Alternative(Action.REDUCE_TP, search.throughput(grown), why) for why in [*overfull][:1]),
        *_too_large(search, present, fit, chosen),
        *_other_result(search, steady, fewer, chosen),
        *_survivors_only(search, survivors, chosen),
        *_without_reduced(search, chosen),
        *_with_all_slots(search, chosen),
    )
    is_cut = search.trials >= MAX_TRIALS
    remark = "the search for better TP degrees was cut short" * is_cut
    return Choice(placement, alternatives, remark)


def _highest_degrees(search: _Search, degrees: Degrees) -> Degrees:
    """Return the highest TP degree that is worth trying for each replica.

    If TP groups must not span nodes, a replica can grow only with idle workers on its own nodes,
    and usually there are none. Each replica is checked separately, without assigning workers to the
    others.
    """
    shape, available, left = search.shape, search.available, search.available.incomplete
    most = dict.fromkeys(degrees, shape.tensor)
    if shape.rules.tensor_across_nodes:
        return most
    residents = Counter(chain.from_iterable(incomplete.nodes for incomplete in left.values()))
    idle = Counter(member.device.node for member in available.idle)
    idle.update(worker.member.device.node for worker in available.surplus)
    unlimited = MemoryFit((), 0)
    for replica, degree in degrees.items():
        nodes = left[replica].nodes
        if degree and all(residents[node] == 1 for node in nodes):
            workers = left[replica].present.total() + sum(idle[node] for node in nodes)
            more = range(min(shape.tensor, workers // shape.stages), degree, -1)
            able = (d for d in more if place_workers(shape, unlimited, available, {replica: d}))
            most[replica] = next(able, degree)
    return most


def _levelled(
    search: _Search, fit: Degrees, survivors: Degrees, most: Degrees
) -> Iterator[Degrees]:
    """Yield TP degrees that spread the workers evenly over the replicas, if that is an improvement.

    `fit` has the TP degrees to beat, and `survivors` has each replica's minimum. Raising one
    replica's TP degree at a time can miss the even spread. For example, three samples take far
    longer on replicas at TP3 and TP1 than on two replicas at TP2.
    """
    even = search.count_free(dict.fromkeys(fit, 0)) // search.shape.stages // max(1, len(fit))
    level = {replica: max(survivors[replica], min(even, most[replica])) for replica in fit}
    is_better = search.score(level)[:2] > search.score(fit)[:2]
    if is_better and search.count_free(level) >= 0 and search.can_place(level):
        yield level


def _grown(search: _Search, degrees: Degrees, most: Degrees) -> Degrees:
    """Raise the replicas' TP degrees with idle workers, one replica at a time, the best gain first.

    A degree is raised even if throughput stays the same, because smaller shards need less memory.
    """
    impossible: set[tuple[int, int]] = set()
    while True:
        for replica, degree in _raises(search, degrees, most):
            if search.trials >= MAX_TRIALS:
                return degrees
            if (replica, degree) in impossible:
                continue
            if search.can_place(raised := {**degrees, replica: degree}):
                degrees = raised
                break
            impossible.add((replica, degree))
        else:
            return degrees


def _raises(search: _Search, degrees: Degrees, most: Degrees) -> list[tuple[int, int]]:
    """List the ways to raise one replica's TP degree, as (replica, new degree), the best first.

    An increase is listed only if there are enough free workers and the job is no worse off (see
    `_Search.score`). Ties go to the replica that lacks the fewest workers.
    """
    counts, left = search.count(degrees), search.available.incomplete
    now, free = search.model.score(counts), search.count_free(degrees) // search.shape.stages
    scores: dict[tuple[ReplicaKind, int], Score] = {}
    found = []
    for replica, degree in degrees.items():
        for higher in range(degree + 1, min(most[replica], degree + free) + 1):
            kind = search.model.kind(replica, degree)
            if (kind, higher) not in scores:
                after = counts - Counter([kind]) + Counter([kind._replace(degree=higher)])
                scores[kind, higher] = search.model.score(after)
            if (score := scores[kind, higher]) >= now and score[0]:
                found.append((score, left[replica].present.total(), -replica, higher))
    return [(-replica, higher) for _, _, replica, higher in sorted(found, reverse=True)]


def _without_overfull(search: _Search, degrees: Degrees, most: Degrees) -> Degrees:
    """Drop the EP groups whose experts do not fit into memory.

    Groups are dropped one at a time, the weakest first, because the workers of a dropped group may
    let the other groups fit.
    """
    ep_groups = search.shape.ep_groups
    while ep_groups and (overfull := overfull_ep_groups(search.shape, degrees)):
        slots = Counter[int]()
        for replica, degree in degrees.items():
            slots[replica // ep_groups.size] += degree
        out = min(overfull, key=slots.__getitem__)
        most = {r: 0 if r // ep_groups.size == out else degree for r, degree in most.items()}
        degrees = _grown(search, {r: d if most[r] else 0 for r, d in degrees.items()}, most)
    return degrees


def _without_slowest(search: _Search, degrees: Degrees, most: Degrees) -> Iterator[Degrees]:
    """Yield the options that drop slow replicas and give their workers to the other replicas.

    Each distinct replica speed gives two options: dropping one replica of that speed, and dropping
    all replicas of that speed or slower.
    """
    model = search.model
    costs = {r: model.cost(model.kind(r, degree)) for r, degree in degrees.items() if degree}
    for cost, last in sorted({cost: replica for replica, cost in costs.items()}.items()):
        for gone in dict.fromkeys(((last,), tuple(r for r in costs if costs[r] >= cost))):
            rest = {**degrees, **dict.fromkeys(gone, 0)}
            yield _grown(search, rest, {r: most[r] if rest[r] else 0 for r in rest})


def _why_impossible(search: _Search, present: Degrees) -> str:
    stages = search.shape.stages
    if degree := max(kind.degree for kind in search.count(present)):
        return f"no replica fits into memory: {search.memory.problem(degree)}"
    if stages == 1:
        return "no worker is left"
    return f"no slot (TP rank) has a worker in each of the {stages} pipeline stages"


# The alternatives of a plan, each with the reason why it was rejected.


def _too_large(
    search: _Search, present: Degrees, fit: Degrees, chosen: Degrees
) -> Iterator[Alternative]:
    """Yield a rejected alternative if lack of memory forced a replica to give up its TP degree."""
    for replica, degree in present.items():
        if chosen[replica] < degree != fit[replica]:
            why = f"replica {replica}: {search.memory.problem(degree)}"
            yield Alternative(Action.REDUCE_TP, search.throughput({**chosen, replica: degree}), why)
            return


def _other_result(
    search: _Search, steady: Degrees, fewer: Degrees, chosen: Degrees
) -> Iterator[Alternative]:
    """Yield the option that was not chosen: keeping all replicas, or dropping the slow ones."""
    if chosen != steady:
        why = "keeping every replica gives less throughput"
        yield Alternative(Action.REDUCE_TP, search.throughput(steady), why)
    elif chosen != fewer:
        least = search.shape.rules.least_gain
        why = f"dropping slow replicas gains less than {least:.0%} of one replica's throughput"
        yield Alternative(Action.DROP_REPLICA, search.throughput(fewer), why)


def _survivors_only(search: _Search, survivors: Degrees, chosen: Degrees) -> Iterator[Alternative]:
    """Yield why the planner did not leave all spares idle, and the throughput if it had."""
    if sum(survivors.values()) < sum(chosen.values()) and copies(search.count(survivors)):
        why = "it leaves ready workers idle"
        yield Alternative(Action.REDUCE_TP, search.throughput(survivors), why)


def _without_reduced(search: _Search, chosen: Degrees) -> Iterator[Alternative]:
    """Yield why the planner did not drop all reduced-TP replicas, and the throughput if it had."""
    reduced = [replica for replica, degree in chosen.items() if 0 < degree < search.shape.tensor]
    rest = {**chosen, **dict.fromkeys(reduced, 0)}
    if not reduced or not copies(search.count(rest)):
        return
    throughput = search.throughput(rest)
    less = throughput < search.throughput(chosen)
    what = f"replica {reduced[0]}" if len(reduced) == 1 else f"{len(reduced)} reduced-TP replicas"
    why = f"dropping {what} " + ("gives less throughput" if less else "loses a copy of the state")
    yield Alternative(Action.DROP_REPLICA, throughput, why)


def _with_all_slots(search: _Search, chosen: Degrees) -> Iterator[Alternative]:
    """Yield why the planner did not run every replica at full TP, and the throughput if it had."""
    whole, stages = dict.fromkeys(chosen, search.shape.tensor), search.shape.stages
    if chosen == whole:
        return
    idle = search.count_free(chosen)
    if not idle:
        why = "no idle worker is ready"
    elif idle < stages:
        why = f"{idle} idle workers are too few for a TP rank in each of {stages} pipeline stages"
    elif not search.shape.rules.tensor_across_nodes:
        why = f"{idle} idle workers are on other nodes, and cluster.tensor_across_nodes is off"
    else:
        why = f"{idle} idle workers would gain nothing, or have too little memory"
    yield Alternative(Action.SWAP_SPARE, search.throughput(whole), why)

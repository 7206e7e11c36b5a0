"""Which degrees a plan uses, and why alternatives were rejected.

Pure. Two results of `elastic.planning.degree_search` compete. The *steady* one only gives places to
workers that have none. For the *traded* one, incomplete replicas may also trade active slots, whose
workers must move their state, or be given up. It is chosen only if it gains `least_gain` of a
replica's throughput, or makes two copies of the state of one. The other result, and what was
impossible, become the plan's alternatives, each with its throughput and the reason against it.

To find out why a replica has a certain degree, read the plan's alternatives; then `choose`, which
compares the results; then `elastic.planning.degree_search`, which finds them. What changed since
the plan before is in the plan's reason (`elastic.planning.explain`).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from everstep.elastic.planning.degree_search import (
    Allocation,
    Search,
    best,
    giving_up_one,
    improve,
    is_active,
    levelled,
    present_allocation,
    start_search,
    within_memory,
    without_returned,
)
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.memory import memory_fit
from everstep.elastic.planning.placement import AvailableWorkers, Placement
from everstep.elastic.planning.throughput import throughput_model
from everstep.elastic.protocol.plan import Action, Alternative, NoPlan
from everstep.health.events import DeviceId
from everstep.ntp.layout.groups import Coordinate


@dataclass(frozen=True, slots=True)
class Choice:
    """The placement that was chosen, and what was rejected.

    `cut_short`: the search for degrees ended at one of its limits.
    """

    placement: Placement
    alternatives: tuple[Alternative, ...]
    cut_short: bool = False


def choose(
    shape: JobShape,
    available: AvailableWorkers,
    homes: Mapping[Coordinate, DeviceId],
    slowness: Mapping[int, int],
) -> Choice | NoPlan:
    """The best placement that is found; NoPlan if none is possible.

    `slowness` is that of `elastic.planning.throughput.relative_slowness`.
    """
    # Fewer replicas hold more of a divided optimizer each.
    replicas = len(available.whole) + len(available.incomplete)
    memory = memory_fit(shape, max(1, min(replicas, shape.replicas)))
    model = throughput_model(shape, slowness)
    search = start_search(shape, model, memory, available, homes, slowness)
    present = present_allocation(search, slowness)
    if not memory.fits(0, shape.tensor):
        return NoPlan(_why_impossible(search, present))
    survivors = within_memory(search, without_returned(search, present))
    fit = within_memory(search, present)
    steady = improve(search, fit)
    traded = improve(search, steady, may_give=is_active)
    traded = levelled(search, best(search, (traded, *giving_up_one(search, steady), survivors)))
    gain = search.throughput(traded) - search.throughput(steady)
    safer = search.copies(traded) > search.copies(steady)
    worthwhile = safer or gain * shape.replicas >= shape.rules.least_gain
    chosen = traded if worthwhile else steady
    placement = search.place(chosen)
    if placement is None or not placement.rows:
        return NoPlan(_why_impossible(search, present))
    alternatives = (
        *_too_large(search, present, fit, chosen),
        *_other_result(search, steady, traded, worthwhile),
        *_survivors_only(search, survivors, chosen),
        *_without_reduced(search, chosen),
        *_with_all_slots(search, chosen),
    )
    return Choice(placement, alternatives, search.cut_short)


def _why_impossible(search: Search, present: Allocation) -> str:
    stages = search.shape.stages
    kind = max(search.count(present), key=lambda each: each.degree)
    if kind.degree:
        return f"no replica fits: {search.memory.problem(kind.degree)}"
    if stages == 1:
        return "no worker is left"
    return f"no slot has a worker in each of the {stages} pipeline stages"


# What else was possible, or would have been, and why it was rejected.


def _too_large(
    search: Search, present: Allocation, fit: Allocation, chosen: Allocation
) -> Iterator[Alternative]:
    """The present degree of a replica that memory does not allow."""
    for replica, kind in present.items():
        if chosen[replica].degree < kind.degree and fit[replica] != kind:
            why = f"replica {replica}: {search.memory.problem(kind.degree)}"
            yield Alternative(Action.REDUCE_TP, search.throughput({**chosen, replica: kind}), why)
            return


def _other_result(
    search: Search, steady: Allocation, traded: Allocation, worthwhile: bool
) -> Iterator[Alternative]:
    """The steady result if the traded one was chosen, and the other way round."""
    if traded == steady:
        return
    if worthwhile:
        less = search.copies(steady) == search.copies(traded)
        for_what = "less throughput" if less else "a single copy of the state"
        why = f"keeps every active slot where it is, for {for_what}"
        yield Alternative(Action.REDUCE_TP, search.throughput(steady), why)
    else:
        least = search.shape.rules.least_gain
        why = f"moves slots between replicas for less than {least:.0%} of what a replica does"
        yield Alternative(Action.REDUCE_TP, search.throughput(traded), why)


def _survivors_only(
    search: Search, survivors: Allocation, chosen: Allocation
) -> Iterator[Alternative]:
    """No place for a worker that holds no state."""
    fewer = sum(k.degree for k in survivors.values()) < sum(k.degree for k in chosen.values())
    if fewer and search.copies(survivors):
        why = "leaves workers idle that are ready"
        yield Alternative(Action.REDUCE_TP, search.throughput(survivors), why)


def _without_reduced(search: Search, chosen: Allocation) -> Iterator[Alternative]:
    """Only the replicas at full degree."""
    tensor = search.shape.tensor
    reduced = [replica for replica, kind in chosen.items() if 0 < kind.degree < tensor]
    rest = {r: kind._replace(degree=0) if r in reduced else kind for r, kind in chosen.items()}
    if not reduced or not search.copies(rest):
        return
    throughput = search.throughput(rest)
    less = throughput < search.throughput(chosen)
    what = f"replica {reduced[0]}" if len(reduced) == 1 else f"{len(reduced)} reduced replicas"
    why = f"leaves out {what}, " + ("for less throughput" if less else "a copy of the state")
    yield Alternative(Action.DROP_REPLICA, throughput, why)


def _with_all_slots(search: Search, chosen: Allocation) -> Iterator[Alternative]:
    """Every replica at full degree, if there were the workers for it."""
    tensor, stages = search.shape.tensor, search.shape.stages
    if all(kind.degree == tensor for kind in chosen.values()):
        return
    idle = search.count_free(chosen)
    if not idle:
        why = "no idle worker is ready"
    elif idle < stages:
        why = f"{idle} idle workers are too few for a slot in each of {stages} stages"
    elif not search.shape.rules.tensor_across_nodes:
        why = f"{idle} idle workers are on other nodes, and cluster.tensor_across_nodes is off"
    else:
        why = f"{idle} idle workers gain nothing, or their memory is too small"
    whole = {
        replica: kind._replace(degree=tensor) if kind.degree < tensor else kind
        for replica, kind in chosen.items()
    }
    yield Alternative(Action.SWAP_SPARE, search.throughput(whole), why)

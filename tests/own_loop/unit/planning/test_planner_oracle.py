"""The planner against brute force on small clusters, and what holds for every plan."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import combinations, product

import pytest
from builders import job_shape
from clusters import Cluster, start
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from everstep.elastic.planning.job_shape import JobShape, PlacementRules, SplitBatchBy
from everstep.elastic.planning.pace import paces
from everstep.elastic.planning.situation import Answers
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.ntp.layout.atoms import AtomCounts, AtomSizes
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef, full_layout, with_active
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.own_loop.planning.batch_split import split_batch
from everstep.trainer.own_loop.planning.memory import memory_fit
from everstep.trainer.own_loop.planning.pipeline_pace import Pipeline
from everstep.trainer.own_loop.planning.planner import OwnLoopPlanner, plan_generation
from tests.properties import SEARCH

GRIDS = ((2, 1, 2), (3, 1, 2), (4, 1, 2), (2, 2, 2), (2, 1, 3), (3, 1, 3), (1, 2, 3))
"""Tensor-parallel degree, pipeline stages and replicas."""


@dataclass(frozen=True)
class Case:
    """A cluster that runs, and one that lost some of it, maybe with others back."""

    before: Cluster
    after: Cluster


@st.composite
def cases(draw: st.DrawFn, *, across: bool = True, memory: bool = False) -> Case:
    tensor, stages, replicas = draw(st.sampled_from(GRIDS))
    # An equal split that does not divide depends on who gets the odd samples; this one does.
    equal = draw(st.booleans())
    shape = job_shape(
        tensor=tensor,
        stages=stages,
        replicas=replicas,
        counts=AtomCounts(draw(st.integers(tensor, 9)), 6, 6),
        stage_sizes=AtomSizes(draw(st.integers(1, 100)), 10, 1, 7),
        global_batch_size=6 * draw(st.integers(1, 7)) if equal else draw(st.integers(replicas, 40)),
        split_batch_by=SplitBatchBy.EQUAL if equal else SplitBatchBy.DEGREE,
        rules=PlacementRules(tensor_across_nodes=across),
    )
    if memory:
        needed = memory_fit(shape).held[tensor]
        limit = draw(st.integers(needed, 4 * needed))
        shape = replace(shape, rules=replace(shape.rules, device_memory_bytes=limit))
    whole = start(shape, draw(st.sampled_from((1, 2, 3, 4, 8))), draw(st.integers(0, 2)))
    devices = st.sets(st.sampled_from(whole.devices), max_size=4)
    before = whole
    if first := draw(devices):
        once = whole.without(first)
        assume(isinstance(once.next_plan(), Plan))
        before = once.advance().back(*draw(st.sets(st.sampled_from(sorted(first)))))
    ready = sorted(before.workers)
    lost = draw(st.sets(st.sampled_from(ready), max_size=4))
    return Case(before, before.without(lost))


def holders(case: Case) -> dict[Coordinate, Member]:
    """Who is alive in the place whose state it holds."""
    alive = set(case.after.workers.values())
    return {place: member for place, member in case.before.plan.placement if member in alive}


def full_tp_replicas(case: Case) -> set[int]:
    """Replicas that lost nothing: they stay as they are."""
    shape, held = case.after.shape, holders(case)
    sizes = [sum(place.replica == replica for place in held) for replica in range(shape.replicas)]
    return {replica for replica, size in enumerate(sizes) if size == shape.tensor * shape.stages}


def complete_slots_of(case: Case) -> list[SlotRef]:
    """Slots all of whose workers are alive in their places."""
    found = Counter(place.slot_ref for place in holders(case))
    return [ref for ref, count in found.items() if count == case.after.shape.stages]


def choices_of_slots(case: Case) -> Iterator[dict[int, tuple[int, ...]]]:
    """All ways to choose the active slots of every replica, those first that lack fewest."""
    shape, whole, workers = case.after.shape, full_tp_replicas(case), case.after.workers
    everything = tuple(range(shape.tensor))
    subsets = [c for size in range(shape.tensor + 1) for c in combinations(everything, size)]
    held = holders(case)
    free = set(workers.values()) - set(held.values())
    there = Counter(
        place.slot_ref
        for place, device in case.after.preferred.items()
        if place in held or workers.get(device) in free
    )

    def lacks_fewest(replica: int, chosen: tuple[int, ...]) -> bool:
        least = min((there[SlotRef(replica, slot)] for slot in chosen), default=0)
        rest = set(everything).difference(chosen)
        return not chosen or all(there[SlotRef(replica, slot)] <= least for slot in rest)

    options = [
        [everything] if r in whole else [each for each in subsets if lacks_fewest(r, each)]
        for r in range(shape.replicas)
    ]
    for chosen in product(*options):
        if any(chosen):
            yield {replica: slots for replica, slots in enumerate(chosen) if slots}


def can_be_filled(case: Case, active: Mapping[int, Sequence[int]]) -> bool:
    """Whether there is a way to put workers in the places that lack one; by trying them all."""
    shape, held = case.after.shape, holders(case)
    places = [
        Coordinate(replica, stage, slot)
        for replica, slots in active.items()
        for stage in range(shape.stages)
        for slot in slots
    ]
    kept = {place: held[place] for place in places if place in held}
    home = {m.device: m for m in case.after.workers.values() if m not in set(held.values())}
    # Who is at home comes first: the others then go to where these are.
    vacant = sorted(
        (place for place in places if place not in held),
        key=lambda place: case.after.preferred[place] not in home,
    )
    free = sorted(set(case.after.workers.values()) - set(kept.values()))
    if len(vacant) > len(free):
        return False
    return shape.rules.tensor_across_nodes or _assign(case, kept, vacant, free)


def _assign(
    case: Case, kept: dict[Coordinate, Member], vacant: list[Coordinate], free: list[Member]
) -> bool:
    """Some way to fill the vacant places keeps every group on the nodes of its members;
    or on one node, if it has none."""
    if not vacant:
        return True
    place, *rest = vacant
    group = (place.replica, place.stage)
    mates = {p: m.device.node for p, m in kept.items() if (p.replica, p.stage) == group}
    settled = {
        node
        for p, node in mates.items()
        if p in holders(case) or case.after.preferred[p] == kept[p].device
    }
    nodes = settled or set(mates.values())
    at_home = [member for member in free if member.device == case.after.preferred[place]]
    if not nodes <= {d.node for p, d in case.after.preferred.items() if p[:2] == group}:
        at_home = []
    able = at_home or [m for m in free if not nodes or m.device.node in nodes]
    return any(
        _assign(case, {**kept, place: member}, rest, [m for m in free if m != member])
        for member in able
    )


def copies(active: Mapping[int, tuple[int, ...]]) -> int:
    """Replicas at work; a third is worth no more than its throughput."""
    return min(2, len(active))


def throughput(case: Case, active: Mapping[int, tuple[int, ...]]) -> float:
    """Of the layout that follows, with its batch split; 0 if there are too few samples."""
    shape, source = case.after.shape, case.before.plan.layout
    whole = full_layout(shape.counts, shape.tensor, shape.replicas)
    known = {replica.replica: replica for replica in (*whole.replicas, *source.replicas)}
    layout = ParallelLayout(
        shape.tensor, tuple(with_active(known[r], slots) for r, slots in active.items())
    )
    return slowest(shape, whole) / slowest(shape, layout)


def slowest(shape: JobShape, layout: ParallelLayout) -> float:
    shares = zip(layout.replicas, split_batch(shape, layout, {}), strict=True)
    return max(paces(shape)[each.degree] * Pipeline.of(shape).span(n) for each, n in shares)


@pytest.mark.skipif(SEARCH, reason="The planner is a heuristic, so a random search finds misses")
@settings(max_examples=250, deadline=None, derandomize=True)
@given(st.booleans().flatmap(lambda across: cases(across=across)))
def test_no_repair_that_keeps_the_active_slots_is_better(case: Case) -> None:
    """Not all repairs are found, so these cases are always the same. One that is missed: TP2 x PP2
    x 2 with 3 samples, on nodes of three devices of which 1, 2, 2 and 1 are left, gets half the
    throughput.
    """
    assume(case.after.shape.split_batch_by is SplitBatchBy.DEGREE)
    plan = case.after.next_plan()
    if not isinstance(plan, Plan):
        return
    complete = complete_slots_of(case)
    repairs = [
        (copies(active), throughput(case, active))
        for active in choices_of_slots(case)
        if all(slot in active.get(replica, ()) for replica, slot in complete)
        and can_be_filled(case, active)
    ]
    least = case.after.shape.rules.least_gain / case.after.shape.replicas
    now = min(2, len(plan.layout.replicas))
    assert now >= max((number for number, rate in repairs if rate), default=0)
    best = max((rate for number, rate in repairs if number == now), default=0)
    assert plan.throughput >= 0.97 * best - least - 1e-9


@settings(max_examples=150, deadline=None)
@given(st.booleans().flatmap(lambda across: cases(across=across)), st.data())
def test_what_holds_for_every_plan(case: Case, data: st.DataObject) -> None:
    quarantined = frozenset(data.draw(st.sets(st.sampled_from(case.before.devices), max_size=2)))
    plan = case.after.with_settings(quarantined=quarantined).next_plan()
    if not isinstance(plan, Plan):
        return
    if "leaving GPUs are used" in plan.reason:
        without = case.after.without(quarantined).next_plan()
        if isinstance(without, Plan):
            assert len(without.layout.replicas) == 1 < len(plan.layout.replicas)
        quarantined = frozenset()
    # That placement fills the layout, that no worker is placed twice and that left places are
    # vacant is what a plan checks itself.
    alive = set(case.after.workers.values())
    participants = {member for _, member in plan.participants}
    assert participants <= alive
    assert not quarantined & {member.device for member in participants}
    now = dict(plan.placement)
    held = {p: m for p, m in holders(case).items() if m.device not in quarantined}
    for place, member in held.items():
        if place in now:
            assert now[place] == member, f"{place} is active but not with its holder"
            assert member not in plan.newcomers
    leaving = dict(plan.donors) | dict(plan.movers)
    assert leaving == {place: member for place, member in held.items() if place not in now}
    if plan.source_layout is not None:
        new = {member for place, member in now.items() if held.get(place) != member}
        assert set(plan.newcomers) == new - set(dict(plan.movers).values())
    assert sum(plan.batch_split) == case.after.shape.global_batch_size
    assert 0 < plan.throughput <= 1 + 1e-9
    for other in plan.alternatives:
        assert other.why_not and other.throughput >= 0


@settings(max_examples=60, deadline=None)
@given(cases(), st.randoms(use_true_random=False))
def test_the_order_of_the_input_does_not_matter(case: Case, rng: object) -> None:
    workers = list(case.after.workers.items())
    rng.shuffle(workers)  # type: ignore[attr-defined]
    situation = case.after.situation()
    answers = list(situation.answers.by_member.values())
    rng.shuffle(answers)  # type: ignore[attr-defined]
    shuffled = replace(situation, workers=dict(workers), answers=Answers(answers))
    assert plan_generation(case.after.shape, shuffled) == case.after.next_plan()


@settings(max_examples=80, deadline=None)
@given(st.booleans().flatmap(lambda across: cases(across=across)))
def test_growing_comes_to_an_end(case: Case) -> None:
    """A plan that was just made is not improved upon by the same workers.

    Unless groups must stay on a node: then workers have to leave their places in one generation
    before the next can use what is vacant now on other nodes.
    """
    if not isinstance(case.after.next_plan(), Plan):
        return
    after = case.after.advance()
    if not after.shape.rules.tensor_across_nodes:
        for _ in range(after.shape.replicas):
            if OwnLoopPlanner(after.shape).newcomers(after.situation(), after.plan):
                after = after.advance()
    assert OwnLoopPlanner(after.shape).newcomers(after.situation(), after.plan) == ()


@settings(max_examples=80, deadline=None)
@given(cases(memory=True))
def test_nobody_holds_more_than_its_device_has(case: Case) -> None:
    plan = case.after.next_plan()
    if not isinstance(plan, Plan):
        return
    limit = case.after.shape.rules.device_memory_bytes
    held = {m: elements(case, case.before.plan.layout, p) for p, m in holders(case).items()}
    moved = {member for _, member in plan.movers}
    for place, member in plan.placement:
        both = held[member] if member in moved else 0
        assert both + elements(case, plan.layout, place) <= limit


def elements(case: Case, layout: ParallelLayout, place: Coordinate) -> int:
    shards, sizes = layout.replica(place.replica).shards, case.after.shape.sizes[place.stage]
    own = sum(sizes.of(a.axis) * sum(map(len, a.owned[place.slot])) for a in shards.axes)
    return own + sizes.replicated


@settings(max_examples=150, deadline=None)
@given(st.booleans().flatmap(lambda across: cases(across=across)), st.data())
def test_leaving_workers_hand_over_what_they_hold_and_get_no_place(
    case: Case, data: st.DataObject
) -> None:
    leaving = frozenset(data.draw(st.sets(st.sampled_from(case.before.devices), max_size=6)))
    plan = case.after.with_settings(leaving=leaving).next_plan()
    assert isinstance(plan, Plan) == isinstance(case.after.next_plan(), Plan)
    if not isinstance(plan, Plan):
        return
    shape = case.after.shape
    staying = [member for device, member in case.after.workers.items() if device not in leaving]
    if leaving & {member.device for _, member in plan.placement}:
        assert len(staying) < shape.stages or not shape.rules.tensor_across_nodes
        assert "leaving GPUs are used" in plan.reason
        return
    handing_over = {p: m for p, m in holders(case).items() if m.device in leaving}
    if plan.source_layout is not None:
        assert handing_over.items() <= {
            (place._replace(replica=place.replica % shape.replicas), member)
            for place, member in plan.donors
        }
        check_moves(case, plan)


def check_moves(case: Case, plan: Plan) -> None:
    """Everybody sends what it holds, and ends with all that its place has."""
    held = {m: pieces(case, case.before.plan.layout, p) for p, m in holders(case).items()}
    by_rank = [member for _, member in plan.participants]
    for stage in range(plan.stages):
        ranks = plan.reshard_ranks(stage)
        got: dict[SlotRef, set[tuple[object, int]]] = {}
        for move in plan.moves_of(stage).moves:
            atoms = range(move.atoms.start, move.atoms.stop) if move.atoms else range(1)
            moved = {(move.axis, atom) for atom in atoms}
            assert moved <= held[by_rank[ranks[move.source]]]
            mine = got.setdefault(move.target, set())
            assert not moved & mine
            mine |= moved
        for place, member in plan.placement:
            if place.stage == stage:
                stays = holders(case).get(place) == member
                own = pieces(case, plan.layout, place)
                before = held[member] & own if stays else set()
                after = got.get(place.slot_ref, set())
                assert before | after == own and not before & after


def pieces(case: Case, layout: ParallelLayout, place: Coordinate) -> set[tuple[object, int]]:
    """What the worker in a place holds: atoms, and the replicated tensors as one."""
    shards = layout.replica(place.replica).shards
    atoms = {
        (each.axis, atom)
        for each in shards.axes
        for part in each.owned[place.slot]
        for atom in range(part.start, part.stop)
    }
    return {(None, 0), *atoms}

"""Each part of the optimizer's state has its holders apart, and moves only where it must."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace

import pytest
from builders import job_shape
from hypothesis import given, settings
from hypothesis import strategies as st

from everstep.elastic.planning.forecast import forecast
from everstep.elastic.planning.job_shape import cluster_devices, home_devices
from everstep.elastic.planning.optimizer_parts import Holders, Spots, assign_parts
from everstep.elastic.protocol.plan import NoPlan, Plan
from everstep.ntp.layout.atoms import Axis
from everstep.ntp.layout.groups import Coordinate
from everstep.ntp.layout.parts import Part
from everstep.ntp.layout.ranges import Range


def spots(nodes: Mapping[int, int]) -> dict[int, Spots]:
    """Replicas of one device each, on these nodes."""
    return {replica: frozenset({(0, 0, node)}) for replica, node in nodes.items()}


def check(holders: Holders, count: int, copies: int, nodes: Mapping[int, int]) -> None:
    assert len(holders) == count
    for each in holders:
        assert len(set(each)) == len(each) == min(copies, len(nodes))
        assert set(each) <= set(nodes)
        # As many nodes as there can be.
        if copies == 2:
            assert len({nodes[replica] for replica in each}) == min(2, len(set(nodes.values())))


@st.composite
def clusters(draw: st.DrawFn) -> dict[int, int]:
    """The node of each replica: several share one, or each has its own."""
    per_node = draw(st.integers(1, 3))
    return {number: number // per_node for number in range(draw(st.integers(1, 12)))}


@given(
    clusters(),
    st.integers(1, 3),
    st.lists(st.tuples(st.booleans(), st.integers(0, 11)), max_size=12),
)
def test_losses_and_returns(
    every: dict[int, int], copies: int, changes: list[tuple[bool, int]]
) -> None:
    count, present = len(every), dict(every)
    holders = assign_parts(count, copies, (), spots(present))
    check(holders, count, copies, present)
    for returns, replica in changes:
        if returns and replica in every:
            present[replica] = every[replica]
        elif len(present) > 1:
            present.pop(replica, None)
        old, holders = holders, assign_parts(count, copies, holders, spots(present))
        check(holders, count, copies, present)
        # One that found nothing to take when it came still counts as new.
        if set().union(*old) >= present.keys():
            for had, has in zip(old, holders, strict=True):
                left = [each for each in had if each in present]
                # Who holds a part keeps it, but for one that is on the node of another.
                if len({present[each] for each in left}) == len(left):
                    assert set(left) <= set(has)


def test_a_newcomer_does_not_bring_all_copies_to_one_node() -> None:
    holders = assign_parts(4, 3, ((3, 1, 2),) * 4, spots({0: 0, 1: 0, 2: 0, 3: 1}))
    assert all(3 in each for each in holders)


@pytest.mark.parametrize("copies", [1, 2, 3])
@pytest.mark.parametrize("per_node", [1, 2, 4])
def test_at_full_strength_all_hold_and_own_alike(copies: int, per_node: int) -> None:
    nodes = {replica: replica // per_node for replica in range(16)}
    holders = assign_parts(16, copies, (), spots(nodes))
    load = Counter(replica for each in holders for replica in each)
    assert set(load.values()) == {copies}
    assert sorted(each[0] for each in holders) == list(range(16))
    for each in holders:
        assert len({nodes[replica] for replica in each}) == copies
    assert assign_parts(16, copies, holders, spots(nodes)) == holders
    # One is dropped, and comes back: it has its share again.
    left = spots({replica: node for replica, node in nodes.items() if replica != 5})
    without = assign_parts(16, copies, holders, left)
    again = assign_parts(16, copies, without, spots(nodes))
    load = Counter(replica for each in again for replica in each)
    assert max(load.values()) - min(load.values()) <= 1


def test_a_mirror_that_came_to_the_node_of_its_owner_moves() -> None:
    nodes = {0: 0, 1: 1, 2: 2, 3: 3}
    holders = assign_parts(4, 2, (), spots(nodes))
    # Spares on node 4 took over for two replicas.
    for replica in (0, 1):
        nodes[replica] = 4
        holders = assign_parts(4, 2, holders, spots(nodes))
    check(holders, 4, 2, nodes)


def test_memory_counts_more_than_nodes() -> None:
    """One of two replicas on a node is gone: the other one cannot mirror all of the other node."""
    nodes = {0: 0, 1: 0, 2: 1, 3: 1}
    holders = assign_parts(4, 2, (), spots(nodes))
    left = spots({1: 0, 2: 1, 3: 1})
    apart = Counter(each for part in assign_parts(4, 2, holders, left) for each in part)
    assert apart[1] == 4
    bounded = Counter(each for part in assign_parts(4, 2, holders, left, most=3) for each in part)
    assert max(bounded.values()) == 3


Atoms = set[tuple[int, Coordinate, Axis | None, int]]
"""Of which part, where, and which atoms of an axis; of replicated tensors, one."""


def held(plan: Plan) -> Atoms:
    """What each slot holds of the optimizer's state, under a plan."""
    found: Atoms = set()
    for part, holders in enumerate(plan.holders):
        for place, _ in plan.placement:
            if place.replica in holders:
                found.add((part, place, None, 0))
                for shards in plan.layout.replica(place.replica).shards.axes:
                    for atoms in shards.owned[place.slot]:
                        found |= {(part, place, shards.axis, a) for a in span(atoms)}
    return found


def span(atoms: Range) -> range:
    return range(atoms.start, atoms.stop)


@given(st.data(), st.integers(1, 3), st.integers(1, 2))
@settings(max_examples=60, deadline=None)
def test_losses_leave_each_part_whole_or_are_named(
    data: st.DataObject, copies: int, stages: int
) -> None:
    replicas = data.draw(st.integers(copies, 4))
    shape = replace(job_shape(tensor=3, replicas=replicas, stages=stages), optimizer_copies=copies)
    devices = cluster_devices(replicas, 3 * stages)
    places = list(home_devices(shape, devices))
    failed = data.draw(st.sets(st.sampled_from(places), min_size=1, max_size=len(places) - 1))
    found = forecast(shape, devices, sorted(failed))
    if isinstance(found, NoPlan):
        assert not found.lacks_state or "of the optimizer's state" in found.reason
        return
    before, after = found.before, found.after
    alive = {each for each in held(before) if each[1] not in failed}
    members = dict(before.placement)
    stayed = {place for place, member in after.placement if members.get(place) == member}
    needed = held(after)
    got = {each for each in needed & alive if each[1] in stayed}
    for moves in after.part_moves:
        for stage in range(stages):
            for move in after.moves_of(Part(moves.part, len(after.holders)), stage).moves:
                source, target = (
                    Coordinate(ref.replica, stage, ref.slot) for ref in (move.source, move.target)
                )
                for atom in span(move.atoms) if move.atoms is not None else (0,):
                    assert (moves.part, source, move.axis, atom) in alive, "it is gone there"
                    arrived = moves.part, target, move.axis, atom
                    assert arrived not in got, "it moves, and is there already"
                    got.add(arrived)
    assert got == needed

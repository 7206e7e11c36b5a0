"""Owners, mirrors and guests."""

from collections import Counter

import pytest
from builders import full_layouts, some_of
from dense import SHAPE, layout_of
from hypothesis import given, settings

from everstep.ntp.layout.optimizer_shards import OptimizerShard
from everstep.ntp.layout.roles import Roles, alike_replicas, part_of

WHOLE = (0, 1, 2)


@pytest.mark.parametrize(
    ("active", "alike"),
    [
        ([WHOLE, (0, 1), WHOLE], (0, 2)),
        ([(0, 1), WHOLE], (1,)),
        ([(0, 1), WHOLE, (0, 1)], (0, 2)),
        ([(0, 1), (0, 2), (1,)], (0,)),
    ],
)
def test_collectives_are_among_the_most_replicas_of_one_layout(active, alike):
    assert alike_replicas(layout_of(SHAPE, 3, *active)) == alike


@settings(derandomize=True, max_examples=50)
@given(full_layouts((1, 3)).flatmap(some_of))
def test_without_shards_each_instance_is_one_replica_and_all_others_are_guests(layout):
    roles, alike = Roles.of(layout), alike_replicas(layout)
    shards = layout.replica(alike[0]).shards
    assert alike == tuple(each.replica for each in layout.replicas if each.shards == shards)
    assert len(alike) == max(Counter(each.shards for each in layout.replicas).values())
    assert roles.instances == tuple((each,) for each in alike)
    assert sorted((*alike, *roles.guests)) == [each.replica for each in layout.replicas]
    assert {roles.copies_of(each) for each in alike} == {alike}
    assert part_of((), alike[0]) is None


def test_instances_and_copies_follow_the_order_of_the_holders():
    holders = ((5, 0), (1, 6), (4, 3))
    roles = Roles.of(layout_of(SHAPE, 3, *[WHOLE] * 7, (1,)), holders)
    assert roles == Roles(instances=((5, 1, 4), (0, 6, 3)), guests=(2, 7))
    assert (roles.instance_of(6), roles.copies_of(6)) == ((0, 6, 3), (1, 6))
    assert roles.instance_of(2) == roles.copies_of(2) == ()
    assert [part_of(holders, each) for each in (5, 6, 2)] == [
        OptimizerShard(0, 3),
        OptimizerShard(1, 3),
        OptimizerShard(3, 3),
    ]


def test_instances_take_turns_as_hosts_of_each_guest_and_within_each_bucket():
    roles = Roles(instances=((0, 1), (2, 3), (4, 5)), guests=(6, 7, 9))
    for turn, guest in enumerate(roles.guests):
        assert {roles.host_of(guest, each) for each in range(3)} == set(roles.instances)
        assert {roles.host_of(each, turn) for each in roles.guests} == set(roles.instances)

"""Plans that consolidate failures, and when the controller asks for one."""

from dataclasses import replace
from itertools import permutations, product

from builders import job_shape
from clusters import start
from hypothesis import assume, given
from hypothesis import strategies as st

from everstep.elastic.planning.job_shape import PlacementRules
from everstep.elastic.protocol.plan import Action, Plan
from everstep.health.events import DeviceId
from everstep.ntp.layout.atoms import AtomCounts
from everstep.trainer.own_loop.planning.memory import memory_fit
from everstep.trainer.own_loop.planning.planner import OwnLoopPlanner, gain_of_consolidation

IN_NODES = PlacementRules(tensor_across_nodes=False)


def damaged(*places, stages=2, replicas=3, **changes):
    sizes = {"counts": AtomCounts(12, 12, 12), "global_batch_size": 600, "rules": IN_NODES}
    shape = job_shape(tensor=4, stages=stages, replicas=replicas, **sizes | changes)
    return start(shape, per_node=4).without_places(*places)


def gain(cluster):
    return gain_of_consolidation(cluster.shape, cluster.situation(), cluster.plan)


def groups_by_node(plan):
    found = {(member.device.node, place[:2]) for place, member in plan.placement}
    assert len(found) == len(dict(found)) == len({group for _, group in found})
    return dict(found)


def test_two_nodes_trade_places_and_one_replica_is_whole_again():
    recovered = damaged((0, 0, 1), (1, 1, 1)).advance()
    assert recovered.plan.degrees() == ((3, 3), (3, 3), (4, 4)) and not recovered.plan.movers
    consolidated = recovered.with_settings(consolidates=True).advance()
    plan = consolidated.plan
    assert plan.action is Action.GROW_TP and "failed GPUs are consolidated" in plan.reason
    assert plan.degrees() == ((4, 4), (3, 3), (4, 4)) and plan.kept_replicas == (2,)
    assert plan.throughput == recovered.plan.throughput * (1 + gain(recovered))
    assert groups_by_node(plan) == {**groups_by_node(recovered.plan), 0: (1, 0), 2: (0, 0)}
    ranks, movers = plan.reshard_ranks(0), {member for _, member in plan.movers}
    travelling = [m for m in plan.moves_of(0).moves if ranks[m.source] != ranks[m.target]]
    assert len(movers) == 6 and movers.isdisjoint(
        plan.placement[ranks[m.target]][1] for m in travelling
    )
    assert gain(consolidated) == 0


def test_a_device_returns_to_where_its_node_is_now():
    recovered = damaged((0, 0, 1), (1, 1, 1)).advance()
    consolidated = recovered.with_settings(consolidates=True).advance()
    one = consolidated.back(DeviceId(0, 1))
    assert OwnLoopPlanner(one.shape).newcomers(one.situation(), one.plan) == ()
    # A place on its own node is vacant, and so is its home on another one.
    hurt = one.without_places((0, 0, 1)).advance()
    assert groups_by_node(hurt.plan) == groups_by_node(consolidated.plan)
    both = consolidated.back(DeviceId(0, 1), DeviceId(3, 1)).advance()
    assert both.plan.throughput == 1 and groups_by_node(both.plan) == groups_by_node(
        consolidated.plan
    )


def test_a_failure_comes_first():
    recovered = damaged((0, 0, 1), (1, 1, 1)).advance()
    plan = recovered.without_places((2, 0, 0)).with_settings(consolidates=True).next_plan()
    assert plan.degrees() == ((3, 3),) * 3 and not plan.movers


def test_nothing_moves_for_too_little_or_without_the_memory():
    assert gain(damaged((0, 0, 1), (1, 0, 2)).advance()) == 0
    rules = replace(IN_NODES, least_gain=0.3)
    assert gain(damaged((0, 0, 1), (1, 1, 1), rules=rules).advance()) == 0
    held = memory_fit(damaged().shape).held
    for limit, moves in ((2 * held[3], True), (2 * held[3] - 1, False)):
        rules = replace(IN_NODES, device_memory_bytes=limit)
        assert (gain(damaged((0, 0, 1), (1, 1, 1), rules=rules).advance()) > 0) is moves


@given(st.sets(st.tuples(st.integers(0, 2), st.integers(0, 2), st.integers(0, 3)), max_size=7))
def test_no_way_to_trade_nodes_gives_more_slots(places):
    lost = damaged(*places, stages=3, replicas=4)
    assume(isinstance(plan := lost.next_plan(), Plan) and len(plan.rows) == 4)
    assume(all(member.device.node == 3 * r + stage for (r, stage, _), member in plan.placement))
    consolidated = lost.advance().with_settings(consolidates=True).advance()
    left = [[4 - sum(p[:2] == (r, stage) for p in places) for r in range(3)] for stage in range(3)]
    most = max(sum(map(min, *stages)) for stages in product(*map(permutations, left)))
    assert sum(replica.degree for replica in consolidated.plan.layout.replicas) == most + 4
    assert groups_by_node(consolidated.plan).keys() == groups_by_node(plan).keys()
    assert gain(consolidated) == 0

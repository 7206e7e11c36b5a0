"""Where ranks go, if TP groups and neighbors must share an NVLink domain."""

from dataclasses import replace

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from megatron_cluster import Cluster
from megatron_stage import shape_of

from everstep.elastic.planning.buddies import buddy_ring
from everstep.elastic.planning.placing.locality import needs_spares
from everstep.elastic.planning.shape.job_shape import GuestRules, ReplicaRange
from everstep.elastic.planning.shape.module_grids import LANGUAGE, ModuleGrid
from everstep.elastic.protocol.plan import Action, NoPlan


def job(tensor, replicas, racks="", stages=1, **rules):
    """`racks` has a letter for each node, which names its NVLink domain, or a question mark."""
    fabrics = tuple((node, name) for node, name in enumerate(racks) if name != "?")
    rules = {"across_nodes": False, "fabrics": fabrics, **rules}
    return shape_of(tensor, stages, replicas, 48 * replicas, **rules)


def after(cluster, *lost):
    plan = cluster.plan(*lost)
    return plan.reason if isinstance(plan, NoPlan) else cluster.ranks()


def test_a_spare_in_the_same_rack_takes_one_rank_and_another_rack_the_whole_group():
    cluster = Cluster(job(4, 1, "aaabb"), per_node=2, spares=6)
    assert after(cluster, 1) == [0, 4, 2, 3]
    assert after(cluster, 0, 1, 2) == [6, 7, 8, 9]
    assert after(cluster, 0, 1, 2, 6).endswith("each tensor-parallel group in one NVLink domain")


@pytest.mark.parametrize("across_nodes", [False, True])
def test_neighbors_move_together(across_nodes):
    shape = job(1, 8, replicas_together=8, neighbors=4, across_nodes=across_nodes)
    cluster = Cluster(shape, per_node=4, spares=4)
    assert after(cluster, 1) == [8, 9, 10, 11, 4, 5, 6, 7]
    assert after(cluster, 1, 5).endswith("needs each 4 consecutive ranks on one node")


def test_an_expert_parallel_group_stays_on_one_node_until_that_would_cost_replicas():
    cluster = Cluster(job(1, 4, replicas_together=4), per_node=4, spares=4)
    assert after(cluster, 1) == [4, 5, 6, 7]
    assert len(after(cluster, 1, 5)) == 4


def test_a_command_without_hooks_moves_to_a_whole_host_of_its_rack():
    rules = {"only_restarts": True, "neighbors": 2, "neighbors_share_host": True}
    cluster = Cluster(job(1, 4, "aaba", fewest_replicas=4, **rules), per_node=2, spares=4)
    assert after(cluster, 0) == [6, 7, 2, 3]


def test_the_first_plan_regroups_nodes_that_are_numbered_across_racks():
    cluster = Cluster(job(4, 2, "abab"), per_node=2)
    assert [set(cluster.ranks()[:4]), set(cluster.ranks()[4:])] == [{0, 1, 4, 5}, {2, 3, 6, 7}]
    assert not needs_spares(cluster.shape, cluster.situation().preferred)


def test_ep64_takes_one_rack_of_72_for_each_group():
    cluster = Cluster(job(1, 128, "a" * 18 + "b" * 18, replicas_together=64, neighbors=64), 4, 16)
    assert cluster.ranks() == [*range(64), *range(72, 136)]
    assert needs_spares(cluster.shape, cluster.situation().preferred)


@pytest.mark.parametrize(
    ("shape", "per_node"),
    [
        pytest.param(job(16, 3), 8, id="TP16 on nodes of 8"),
        pytest.param(job(2, 3), 1, id="TP2 on nodes of 1"),
        pytest.param(job(2, 3), 3, id="TP2 on nodes of 3"),
        pytest.param(job(8, 3, "aaabbb"), 4, id="TP8 in racks of 12"),
        pytest.param(job(1, 48, replicas_together=16, neighbors=16), 8, id="EP16 on nodes of 8"),
    ],
)
def test_a_job_that_cannot_keep_its_domains_starts_as_under_torchrun_and_recovers(shape, per_node):
    cluster = Cluster(shape, per_node)
    assert cluster.ranks() == list(range(shape.workers))
    assert "ranks span NVLink domains" in cluster.plans[1].reason
    assert after(cluster) == list(range(shape.workers))
    assert len(fewer := after(cluster, 0)) == shape.workers * 2 // 3
    # On racks, a replica does not return if that would split a group again.
    assert len(after(cluster)) == (len(fewer) if shape.megatron.fabrics else shape.workers)


@pytest.mark.parametrize("racks", ["abaabb", "a?aabb"])
def test_a_node_that_is_replaced_in_another_rack_splits_no_group(racks):
    cluster = Cluster(job(4, 3, "aaaabb"), per_node=2)
    fewer = after(cluster, 2, 3)
    cluster.shape = job(4, 3, racks)
    assert after(cluster) == fewer


def test_stranded_gpus_that_can_form_no_smaller_group_stay_idle():
    shape = job(1, 6, context=2, replicas_together=2, neighbors=2, guests=GuestRules((1,)))
    assert after(Cluster(shape, per_node=2), 0, 2) == [4, 5]


def test_tp16_replaces_a_whole_node_of_8():
    assert after(Cluster(job(16, 1), per_node=8, spares=8), 9) == [*range(8), *range(16, 24)]


def test_a_lost_node_whose_rack_is_unknown_does_not_let_groups_span_racks():
    cluster = Cluster(job(4, 3, "a?b?cc"), per_node=2)
    assert after(cluster, 2, 3, 6, 7) == [8, 9, 10, 11]


def test_a_spare_node_that_never_arrives_does_not_let_neighbors_span_racks():
    shape = job(2, 4, "aaab?", replicas_together=2, neighbors=4)
    cluster = Cluster(replace(shape, scaling=ReplicaRange(4, 2, 4, spares=2)), per_node=2)
    assert cluster.ranks() == [0, 1, 2, 3]


def test_a_full_replica_makes_room_for_guests_that_would_not_fit_around_it():
    cluster = Cluster(job(4, 3, stages=2, guests=GuestRules((3,))), per_node=8)
    # The first node's six GPUs hold two TP3 groups, but none beside a TP4 group.
    assert len(cluster.plan(0, 1, 11, 18).guests) == 2
    assert [number // 8 for number in cluster.ranks()[:8]] == [1] * 4 + [2] * 4


def test_a_module_whose_tp_groups_would_span_nodes_under_torchrun_is_shifted():
    modules = ModuleGrid("images", 0, 1, 1, 1), ModuleGrid(LANGUAGE, 1, 2, 2, 2)
    cluster = Cluster(job(1, 5, modules=modules), per_node=2)
    nodes = [number // 2 for number in cluster.ranks()]
    assert nodes == [2, 0, 0, 1, 1]


def test_a_module_keeps_its_tp_groups_in_their_racks():
    modules = ModuleGrid("images", 0, 1, 1, 2), ModuleGrid(LANGUAGE, 2, 4, 4, 1)
    cluster = Cluster(job(1, 6, "abbab", modules=modules), per_node=2, spares=4)
    assert after(cluster, 3) == [0, 1, 2, 8, 4, 5]


@settings(max_examples=150, deadline=None)
@given(st.data())
def test_on_any_cluster_the_throughput_depends_only_on_the_healthy_gpus(data):
    def one_of(*values):
        return data.draw(st.sampled_from(values))

    tensor, together, stages = one_of(1, 2, 3, 4), one_of(1, 2, 4), one_of(1, 2)
    replicas, per_node = together * one_of(1, 2, 4), one_of(1, 2, 3, 4, 8)
    nodes = -(-tensor * stages * replicas // per_node) + one_of(0, 1, 2)
    shape = job(
        tensor,
        replicas,
        data.draw(st.just("") | st.text("abc", min_size=nodes, max_size=nodes)),
        stages,
        across_nodes=one_of(False, True),
        replicas_together=together,
        neighbors=one_of(0, together, tensor, tensor * together),
        neighbors_share_host=one_of(False, True),
        guests=one_of(None, GuestRules(tuple(range(1, tensor + 1)))),
    )
    cluster, fresh = (Cluster(shape, per_node, nodes * per_node - shape.workers) for _ in "ab")
    assert len(cluster.ranks()) == shape.workers
    assume(not (shape.megatron.fabrics and "span NVLink" in cluster.plans[1].reason))
    losses = st.sets(st.integers(0, nodes * per_node - 1), max_size=6)
    for lost in data.draw(st.lists(losses, min_size=2, max_size=4)):
        fresh.plans.clear()
        plan, expected = cluster.plan(*lost), fresh.plan(*lost)
        if isinstance(expected, NoPlan):
            assert plan == expected
            continue
        assert plan.throughput == expected.throughput
        again = cluster.plan(*lost)
        assert (again.action, again.placement) == (Action.CONTINUE, plan.placement)


@given(st.text("abcd", min_size=2, max_size=12), st.text("xy", min_size=4, max_size=4))
def test_buddies_are_in_other_domains_and_racks_where_that_is_possible(domains, rack_of_domain):
    racks = [rack_of_domain["abcd".index(domain)] for domain in domains]
    buddies = buddy_ring(dict(enumerate(racks)), enumerate(domains))
    for names in domains, racks:
        together = sum(names[node] == names[buddy] for node, buddy in buddies.items())
        assert together == max(0, 2 * max(map(names.count, names)) - len(names))


def test_a_plan_takes_buddies_from_another_domain():
    buddies = Cluster(job(2, 4, "aabb")).plans[1].megatron.buddies
    assert all(node // 2 != buddy // 2 for node, buddy in buddies.items())

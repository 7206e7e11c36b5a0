"""The choice between spare, guest and dropped replica."""

from dataclasses import replace

import pytest
from megatron_cluster import Cluster
from megatron_jobs import DEEPSEEK_V3, MegatronJob, llama
from megatron_stage import shape_of

from everstep.elastic.planning.costs.guest_costs import pace, transfer_time
from everstep.elastic.planning.costs.memory import STAGING_BYTES, guest_bytes, whole_bytes
from everstep.elastic.planning.predictions import newcomers
from everstep.elastic.planning.shape.job_shape import GuestRules
from everstep.elastic.planning.shape.model_sizes import GuestSize
from everstep.elastic.planning.straggler_mitigation import best_to_exclude
from everstep.elastic.protocol.plan import Action
from everstep.elastic.protocol.snapshots import Guest
from everstep.trainer.model.job_shape import job_shape

LLAMA_70B = MegatronJob("70B", 8, 8, 4, 32, 8192, llama(80, 8192, 28672))
LAYER = 2 * 8192 * 128 * (64 + 8) + 3 * 8192 * 28672
PARAMETERS = (10 * LAYER + 8192 * 256) / 8
"""Those of one of its ranks."""


def with_guests(tensor=4, always=False, batch=24, **kwargs):
    """Three replicas whose guests have the pace that their degree gives."""
    guests = GuestRules(tuple(range(1, tensor + 1)), always=always)
    return shape_of(tensor, batch=batch, **{"guests": guests, **kwargs})


def with_rules(shape, **rules):
    return replace(shape, rules=replace(shape.rules, **rules))


def with_model(shape, **changes):
    return shape.with_megatron(model=replace(shape.megatron.model, **changes))


def sizes(plan):
    """Replicas and degree of each guest."""
    return [(len(g.replicas), plan.layout.replica(g.replicas[0]).degree) for g in plan.guests]


def alternative(plan, action):
    return next(each for each in plan.alternatives if each.action is action)


def test_a_spare_is_preferred_to_a_guest():
    plan = Cluster(with_guests(always=True), spares=1).plan(1)
    assert (plan.action, plan.guests, plan.throughput) == (Action.SWAP_SPARE, (), 1.0)


def test_a_damaged_replica_runs_as_a_guest_and_becomes_whole_again():
    cluster = Cluster(with_guests())
    plan = cluster.plan(1)
    assert (plan.action, plan.guests) == (Action.REDUCE_TP, (Guest((0,), 6),))
    assert (plan.batch_split, plan.throughput) == ((6, 9, 9), 8 / 9)
    assert cluster.ranks() == [*range(4, 12), 0, 2, 3]
    assert "replica 0 runs as a guest at TP3 with 6 microbatches" in plan.reason
    assert alternative(plan, Action.DROP_REPLICA).throughput == 8 / 12
    (returned,) = newcomers(cluster.shape, cluster.situation(), plan)
    assert returned.device == cluster.devices[1]
    assert cluster.plan().action is Action.GROW_TP
    assert cluster.ranks() == list(range(12))


@pytest.mark.parametrize(
    ("more", "lost", "guests"),
    [
        ({}, (1, 6), [(1, 3), (1, 3)]),
        ({}, (1, 2, 3, 6), [(1, 1), (1, 3)]),
        ({}, (1, 6, 11), [(1, 2), (1, 3)]),
        ({"tensor": 2, "stages": 2}, (1, 10), [(1, 1)]),
        ({"tensor": 1, "replicas": 6, "replicas_together": 2}, (1, 2), [(1, 1), (1, 1)]),
    ],
    ids=["in place", "two degrees", "all damaged", "an idle survivor repairs", "experts"],
)
def test_a_job_that_keeps_every_guest_puts_all_gpus_to_work_that_it_can(more, lost, guests):
    assert sizes(Cluster(with_guests(always=True, **more)).plan(*lost)) == guests


def test_damage_is_gathered_in_one_replica_where_groups_stay_on_their_nodes():
    cluster = Cluster(with_guests(stages=2, batch=96, across_nodes=False), per_node=4)
    plan = cluster.plan(0, 5)
    assert (sizes(plan), len(plan.full_tp_replicas)) == ([(1, 3)], 2)


def test_there_is_no_plan_without_a_whole_replica():
    plan = Cluster(with_guests(always=True, across_nodes=False)).plan(0, 4, 8)
    assert "cluster.tensor_across_nodes keeps each tensor-parallel group" in plan.reason


def test_a_guest_has_only_as_many_microbatches_as_shorten_the_step():
    # It could take 6 in the time in which the others take 9.
    plan = Cluster(with_guests(replicas=6, batch=48)).plan(0)
    assert plan.batch_split == (3, 9, 9, 9, 9, 9)


def test_interleaved_pipelines_run_full_groups_of_microbatches():
    shape = replace(with_guests(stages=4, batch=48, microbatch_group=4), chunks=2)
    plan = Cluster(shape.with_megatron(keeps_microbatch_group=True)).plan(0)
    assert (plan.batch_split, plan.throughput) == ((8, 20, 20), 17.5 / 21.5)


@pytest.mark.parametrize(
    ("shape", "changes", "why", "is_lasting"),
    [
        (shape_of(4, why_no_guests="--qk-clip is set"), {}, "--qk-clip is set", True),
        (with_guests(), {"guests_refused": "it raised"}, "it raised", True),
        (with_guests(), {"guests_paused": "a step is in doubt"}, "a step is in doubt", False),
        (with_guests(), {"saves_first": True}, "the ranks only save", False),
        (with_guests(replicas=12, batch=72), {}, "reduced TP would gain too little", False),
        (with_rules(with_guests(), least_gain=0.7), {}, "reduced TP would gain too", False),
        (
            with_guests(guests=GuestRules((4,), "heads cannot be padded")),
            {},
            "TP3 is not possible, because heads cannot be padded",
            False,
        ),
    ],
)
def test_a_plan_says_why_it_drops_a_replica(shape, changes, why, is_lasting):
    plan = Cluster(shape).plan(1, **changes)
    assert (plan.action, plan.guests) == (Action.DROP_REPLICA, ())
    assert f"reduced TP is not used: {why}" in plan.reason
    assert why in alternative(plan, Action.REDUCE_TP).why_not
    assert plan.megatron.why_no_guests == (why if is_lasting else "")


def test_idle_survivors_are_wanted_only_while_guests_are_allowed():
    cluster = Cluster(with_guests())
    plan = cluster.plan(1, guests_paused="a step is in doubt")
    for changes in {"guests_paused": "still"}, {"guests_refused": "it raised"}:
        assert newcomers(cluster.shape, cluster.situation(1, **changes), plan) == ()
    assert len(newcomers(cluster.shape, cluster.situation(1), plan)) == 3


@pytest.mark.parametrize(("slowness", "gain"), [(1.1, 0.0), (3.0, 24 / 10 - 1)])
def test_a_slow_gpu_of_a_guest_matters_once_the_whole_replicas_wait_for_it(slowness, gain):
    cluster = Cluster(with_guests())
    plan, slow = cluster.plan(1), cluster.devices[0]
    found = best_to_exclude(cluster.shape, cluster.situation(1), plan, {slow: slowness}, [slow])
    assert found[1] == pytest.approx(gain)


def test_the_pace_of_a_guest_counts_its_padding():
    shape = with_model(job_shape(LLAMA_70B.config()), network_bytes=float("inf"))
    assert pace(shape, GuestSize(1, 4, 8)) == 2
    # Attention takes up to twice as long on 7 ranks, and the MLP 8/7 as long.
    assert 8 / 7 < pace(shape, GuestSize(1, 7, 8)) < 1.3


def test_a_guest_waits_for_the_collectives_that_userbuffers_hides():
    shape = with_model(job_shape(LLAMA_70B.config()), tp_overlap=True)
    compute = 6 * (LAYER + 8192 * 64 * 128) / 8 / (0.4 * 989e12)
    collectives = 8 * 8192 * 2 * 3 / 4 / 350e9
    assert pace(shape, GuestSize(1, 4, 8)) == pytest.approx(2 + collectives / compute, rel=1e-3)


def test_a_guest_loses_more_against_deepep_and_overlap_and_less_within_a_rack():
    plain, size = job_shape(DEEPSEEK_V3.config()), GuestSize(31, 2, 8)
    deepep = with_model(plain, flex_dispatcher=True)
    overlapped = with_model(deepep, ep_overlap=True)
    assert pace(plain, size) < 1.2 < pace(deepep, size) < 1.8 < pace(overlapped, size) < 2.1
    assert pace(overlapped.with_megatron(fabrics=((0, "rack"),)), size) < 1.3


def test_transfers_grow_with_the_ranks_that_own_a_gradient_and_with_the_guests_of_a_whole_rank():
    shape, half = with_model(job_shape(LLAMA_70B.config()), tp_overlap=True), GuestSize(1, 4, 8)
    scores = 10 * 8192 * 64 * 128 / 8
    microbatch = 6 * 8192 * (10 * LAYER / 8 + 8192 * 256 / 64 + scores) / (0.4 * 989e12)
    of_a_byte = PARAMETERS / 50e9 / microbatch
    assert transfer_time(shape, half, 3, 1) == pytest.approx(2 * (2 + 4) * of_a_byte)
    assert transfer_time(shape, half, 1, 3) == pytest.approx(3 * (2 + 4) * of_a_byte)
    replicated = with_model(shape, optimizer_instances=0)
    assert transfer_time(replicated, half, 3, 1) == pytest.approx(2 * (2 + 3 * 4) * of_a_byte)


def test_memory_counts_optimizer_shards_buffers_and_the_guests_larger_shards():
    shape = job_shape(LLAMA_70B.config())
    assert whole_bytes(shape, 4) == PARAMETERS * (6 + 12 / 4)
    assert whole_bytes(shape, 2, guests=2) == PARAMETERS * (6 + (12 + 2 + 2 * 4) / 2)
    assert guest_bytes(shape, GuestSize(1, 4, 8)) == 2 * PARAMETERS * 6 + STAGING_BYTES


@pytest.mark.parametrize(
    ("bytes_a_parameter", "lost", "words"),
    [
        (12, 1, "runs as a guest at TP7"),
        (12, 4, "is not used: a guest of 1 x TP4 needs"),
        (11, 1, "is not used: with buffers for guests, the full replicas need"),
        (9.5, 1, "cannot run with 3 replicas: with larger optimizer shards"),
    ],
)
def test_what_does_not_fit_into_memory_is_not_planned(bytes_a_parameter, lost, words):
    limit = int(PARAMETERS * bytes_a_parameter)
    shape = with_rules(job_shape(LLAMA_70B.config()), device_memory_bytes=limit)
    # Each of the 8 nodes of replica 0 loses so many GPUs.
    gone = [32 * stage + slot for stage in range(8) for slot in range(lost)]
    assert words in Cluster(shape, per_node=8).plan(*gone).reason


def test_without_a_memory_limit_no_guest_is_far_larger_than_a_whole_rank():
    gone = [32 * stage + slot for stage in range(8) for slot in range(6)]
    plan = Cluster(job_shape(LLAMA_70B.config()), per_node=8).plan(*gone)
    assert "set cluster.device_memory_bytes if that fits" in plan.reason


def test_an_expert_parallel_group_keeps_its_degree_and_adopts_experts():
    shape = job_shape(DEEPSEEK_V3._replace(replicas=64).config())
    shape = shape.with_megatron(guests=GuestRules((1, 2), why_same_stages="they are fixed"))
    plan = Cluster(shape, per_node=8).plan(0)
    assert sizes(plan) == [(31, 2)]
    assert "31 of the replicas 0 to 31 run as a guest at TP2" in plan.reason
    assert plan.throughput > 0.9 > 0.55 > alternative(plan, Action.DROP_REPLICA).throughput


def test_a_context_parallel_group_keeps_its_replicas_at_a_lower_degree():
    plan = Cluster(with_guests(replicas=6, replicas_together=2, context=2)).plan(0)
    assert (sizes(plan), plan.batch_split) == ([(2, 3)], (3, 3, 5, 4, 5, 4))


def test_an_intact_group_is_split_if_what_is_left_of_another_is_too_small_for_a_guest():
    plan = Cluster(with_guests(guests=GuestRules((3, 4)), batch=96)).plan(0, 1)
    assert sizes(plan) == [(1, 3), (1, 3)]


def test_a_plan_is_final_even_if_moving_a_tp_group_reveals_better_guests():
    rules = {"replicas_together": 2, "guests": GuestRules((2, 3))}
    shape = replace(shape_of(3, 1, 6, batch=12, across_nodes=False, **rules), micro_batch_size=2)
    cluster, lost = Cluster(shape, per_node=6), (0, 1, 2, 6)
    plan = cluster.plan(*lost)
    assert newcomers(shape, cluster.situation(*lost), plan) == ()
    assert len(plan.guests) == 2 and cluster.plan(*lost).placement == plan.placement

"""Simulated jobs under Slurm: time limits, requeues, and nodes that wait outside."""

from dataclasses import replace

import pytest

from everstep.elastic.snapshots.pace import WINDOW_STEPS
from everstep.trainer.tools.simulation.costs import FREE, HOST_SECONDS
from everstep.trainer.tools.simulation.engine import simulate
from everstep.trainer.tools.simulation.failures import DAY, Failure
from everstep.trainer.tools.simulation.scenario import PEERS, Policy, Scenario
from tests.unit.trainer.tools.simulation.dense_job import job

COSTS = FREE | {"write": 50, "requeue": 100, "restart": 300, "local_restart": 200}
JOB = Scenario(job(32), days=1, costs=COSTS, time_limit=50_000, requeue_to_grow=True)
REPLACED = Failure(1000, 0, 8, 2000)


def play(*failures, policy=Policy.MEGATRON, **fields):
    return simulate(replace(JOB, **fields), failures, [policy], timeline=True)[policy]


def sizes(*failures, **fields):
    return [(at, layout.gpus) for at, layout in play(*failures, **fields).timeline[1:]]


@pytest.mark.parametrize("policy", Policy)
def test_time_limit_costs_every_policy_a_save_a_requeue_and_a_start(policy):
    result = play(policy=policy, time_limit=20_000)
    assert result.seconds["limit"] == 4 * 450
    assert (result.seconds["training"], result.rollbacks) == (DAY - 4 * 450, 0)


@pytest.mark.parametrize("policy", [Policy.MEGATRON, Policy.RESTART, Policy.DROP])
def test_node_returns_only_with_a_requeue(policy):
    assert sizes(REPLACED, policy=policy, requeue_to_grow=False) == [(1000, 24), (50_000, 32)]
    assert sizes(REPLACED, policy=policy) == [(1000, 24), (3000, 32)]
    assert play(REPLACED, policy=policy).seconds["rejoin"] == 450


OWN_COSTS = COSTS | {"launch": 9, "burn_in": 12}


@pytest.mark.parametrize("policy", [Policy.MEGATRON, *PEERS])
def test_only_everstep_pays_its_launch_and_burn_in_at_each_limit(policy):
    seconds = play(policy=policy, time_limit=20_000, costs=OWN_COSTS).seconds
    assert seconds["limit"] == 4 * (450 if policy in PEERS else 471)


@pytest.mark.parametrize("policy", [Policy.MEGATRON, *PEERS])
def test_only_everstep_reads_ahead(policy):
    seconds = play(policy=policy, costs=COSTS | {"read_ahead": 40}).seconds
    assert seconds["limit"] == (410 if policy is Policy.MEGATRON else 450)


def test_reading_ahead_saves_no_more_than_the_restart():
    assert play(costs=COSTS | {"read_ahead": 1000}).seconds["limit"] == 150


@pytest.mark.parametrize(
    ("policy", "warm_up", "later_stages", "gain"),
    [
        (Policy.MEGATRON, "script", 100, 50),
        (Policy.MEGATRON, "script", 14, 0),
        (Policy.MEGATRON, "model", 100, 0),
        (Policy.NVRX, "script", 100, 0),
    ],
)
def test_stages_warm_up_side_by_side_if_asked_and_if_it_pays(policy, warm_up, later_stages, gain):
    costs = COSTS | {"later_stages": later_stages, "script_rerun": 20, "step": 5}
    assert play(policy=policy, costs=costs, warm_up=warm_up).seconds["limit"] == 450 - gain


def test_requeue_to_grow_costs_a_launch_but_the_recovery_before_it_does_not():
    seconds = play(REPLACED, costs=OWN_COSTS).seconds
    assert (seconds["recovery"], seconds["rejoin"]) == (0, 471)


@pytest.mark.parametrize("time_limit", [None, DAY])
def test_job_that_waits_for_a_node_also_waits_for_its_launch(time_limit):
    shape = job(32).with_megatron(fewest_replicas=4)
    seconds = play(REPLACED, shape=shape, costs=OWN_COSTS, time_limit=time_limit).seconds
    assert (seconds["waiting"], seconds["restart"]) == (2000, 321)


def test_crash_of_all_ranks_costs_a_burn_in_but_no_launch():
    assert play(Failure(1000, 0, 0, 0), costs=OWN_COSTS).seconds["recovery"] == 12


def test_first_iterations_of_an_allocation_all_pay_for_a_snapshot():
    """A snapshot costs 0.1 s, and usually only every tenth iteration gets one."""
    costs = COSTS | {"step": 10, "megatron_ratio": 1.01 + HOST_SECONDS / 10}
    seconds = play(costs=costs, snapshot_limit=0.00101).seconds
    assert seconds["limit"] == pytest.approx(450 + WINDOW_STEPS * 0.09)


def test_fixed_number_of_nodes_shrinks_in_an_allocation_but_starts_only_at_full_size():
    failures = Failure(1000, 0, 8, 54_000), Failure(1000, 8, 8, 59_000)
    assert sizes(*failures, fixed_nodes=True) == [(1000, 16), (50_000, 0), (60_000, 32)]
    assert sizes(failures[0], fixed_nodes=True, spares=8) == []


def test_repair_just_after_the_limit_does_not_shorten_the_requeue():
    lost = play(Failure(49_990, 0, 8, 20), fixed_nodes=True).seconds
    assert lost["limit"] + lost["waiting"] + lost["restart"] == 450


def test_job_array_takes_a_node_without_a_requeue_but_has_the_time_limit():
    seconds = play(REPLACED, job_array=True, costs=COSTS | {"in_place": 70}).seconds
    assert (seconds["rejoin"], seconds["limit"]) == (70, 450)


@pytest.mark.parametrize("planner", [True, False])
@pytest.mark.parametrize(
    ("failure", "fields", "seconds"),
    [
        pytest.param(REPLACED, {}, 70, id="a lost node"),
        pytest.param(REPLACED._replace(drains=True), {}, 450, id="a broken GPU"),
        pytest.param(REPLACED, {"domain": 32, "hosts": 4}, 450, id="a rack"),
        pytest.param(REPLACED, {"policy": Policy.RESTART}, 450, id="another launcher"),
    ],
)
def test_single_node_saves_the_requeue_only_for_a_lost_one(failure, fields, seconds, planner):
    costs = COSTS | {"in_place": 70}
    lost = play(failure, replace_nodes=True, costs=costs, planner=planner, **fields).seconds
    assert (lost["rejoin"], lost["limit"]) == (seconds, 450)


def test_job_does_not_requeue_to_grow_shortly_before_its_limit():
    assert sizes(Failure(1000, 0, 8, 48_000)) == [(1000, 24), (50_000, 32)]


def test_job_does_not_requeue_for_fewer_nodes_than_its_smallest_allocation():
    assert sizes(REPLACED, Failure(1000, 8, 8, DAY)) == [(1000, 16), (50_000, 24)]
    assert sizes(REPLACED, Failure(-1, 8, 8, 2 * DAY)) == [(1000, 16), (3000, 24)]


@pytest.mark.parametrize("planner", [True, False])
def test_failure_of_a_node_outside_the_allocation_only_delays_its_return(planner):
    rack = {"domain": 32, "hosts": 4, "planner": planner, "requeue_to_grow": False}
    failures = REPLACED, Failure(5000, 0, 8, DAY), Failure(6000, 8, 8, 10)
    assert play(*failures, **rack).interruptions == 2
    assert sizes(*failures, **rack) == [(1000, 24), (6000, 16), (50_000, 24)]


@pytest.mark.parametrize(
    ("policy", "repair", "seconds"),
    [
        (Policy.TORCHRUN, 1, 100 + 300),
        (Policy.TORCHRUN, 2000, 2000 + 300),
        (Policy.MEGATRON, 1, 50 + 100 + 300 + 10),
        (Policy.MEGATRON, 2000, 2000 + 300 + 10),
    ],
)
def test_job_that_cannot_train_is_requeued_during_the_repair(policy, repair, seconds):
    """everstep first writes its snapshot, and afterwards repeats a step."""
    shape = job(32).with_megatron(fewest_replicas=4)
    fields = {"shape": shape, "costs": COSTS | {"step": 10}, "snapshot_limit": None}
    lost = play(Failure(1000, 0, 8, repair), policy=policy, **fields).seconds
    assert lost["waiting"] + lost["restart"] == seconds


@pytest.mark.parametrize(("policy", "seconds"), [(Policy.NVRX, 400), (Policy.TORCHRUN, 800)])
def test_nvrx_replaces_a_used_spare_without_a_requeue(policy, seconds):
    lost = play(REPLACED, Failure(9000, 8, 8, DAY), policy=policy, spares=8).seconds
    assert (lost["restart"], lost["waiting"]) == (seconds, 0)


def test_rollback_ends_at_the_save_of_the_last_time_limit():
    result = play(Failure(51_000, 0, 0, 0), policy=Policy.TORCHRUN, interval=DAY)
    assert result.seconds["redone"] == 1000 - 450

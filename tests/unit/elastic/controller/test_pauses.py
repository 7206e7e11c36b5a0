"""A repaired node joins at once only if it gains more than the measured pause costs."""

from dataclasses import replace

import pytest
from megatron_stage import MegatronStage, shape_of

from everstep.elastic.controller.base.phases import Phase
from everstep.elastic.controller.state import rates
from everstep.elastic.planning.shape.job_shape import ReplicaRange
from everstep.elastic.protocol.messages import ScaleRequested
from everstep.health.events import DeviceId

HOUR = 3600.0
SHAPE = replace(shape_of(replicas=11, batch=22), batch_tolerance=0.5)
"""Each replica has a node, and adds an eleventh of the throughput."""


@pytest.fixture(params=[False, True], ids=["one leader", "new leaders"])
def stage(request, monkeypatch):
    """A job that expects a failure every hour, as one of 50,000 GPUs does."""
    monkeypatch.setattr(rates, "DEVICE_SECONDS", HOUR * SHAPE.workers)
    return MegatronStage(SHAPE, successors=request.param)


def first_step_ends(stage, seconds):
    stage.now += seconds
    stage.commit(stage.plan.resume_step)


def lose(stage, nodes, pause):
    first_step_ends(stage, pause)
    for node in nodes:
        stage.lose_node(node)
    stage.answer()
    stage.run()
    first_step_ends(stage, pause)


def is_pausing(stage):
    return stage.controller.phase is Phase.QUIESCING


@pytest.mark.parametrize(("pause", "joins"), [(150, True), (300, False)])
def test_the_measured_pause_decides_whether_a_node_joins(stage, pause, joins):
    lose(stage, [3], pause)
    stage.node_returns(3)
    assert is_pausing(stage) == joins
    assert bool(stage.entries("growth_postponed")) != joins


def test_a_waiting_node_joins_with_the_next_recovery(stage):
    lose(stage, [3], 300)
    stage.node_returns(3)
    stage.wait()
    (entry,) = stage.entries("growth_postponed")
    assert (entry["gain"], entry["pause_seconds"]) == (0.1, 300)
    stage.replace(stage.kill(DeviceId(5, 0), starting=True))
    stage.answer()
    assert (stage.plan.generation, len(stage.plan.rows)) == (3, 11)


def test_two_nodes_pay_where_one_does_not(stage):
    lose(stage, [3, 6], 300)
    stage.node_returns(3)
    assert not is_pausing(stage)
    stage.node_returns(6)
    assert is_pausing(stage)


def test_a_node_joins_after_all_if_no_failure_comes(stage):
    lose(stage, [3], 300)
    stage.node_returns(3)
    stage.wait(HOUR)
    stage.wait()
    assert is_pausing(stage)


def test_a_drain_never_has_to_pay(stage):
    lose(stage, [3], 3000)
    stage.record(5, draining=True)
    assert is_pausing(stage)


def test_a_new_leader_counts_a_crash_of_many_ranks_as_one_failure(stage):
    lose(stage, [3], 50)
    for member in [stage.kill(device, starting=True) for device in list(stage.ready)[:12]]:
        stage.replace(member)
    stage.answer()
    stage.run()
    first_step_ends(stage, 50)
    stage.succeed()
    stage.node_returns(3)
    assert is_pausing(stage)


def test_automatic_scaling_must_pay_but_a_requested_size_need_not(monkeypatch):
    monkeypatch.setattr(rates, "DEVICE_SECONDS", HOUR * SHAPE.workers)
    stage = MegatronStage(replace(SHAPE, replicas=10, scaling=ReplicaRange(10, 1, 11)), spares=2)
    first_step_ends(stage, 3000)
    stage.wait()
    stage.wait()
    assert not is_pausing(stage) and len(stage.entries("growth_postponed")) == 1
    stage.handle(ScaleRequested("1", 11, "a test"))
    stage.wait()
    assert is_pausing(stage)

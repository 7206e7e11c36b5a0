"""A recovery leaves a node that needs a repair, unless that would make the job slower."""

import pytest
from megatron_stage import MegatronStage, shape_of

from everstep.elastic.protocol.messages import DrainRequested
from everstep.health.events import DeviceId


def pipelines(spares, tensor=1):
    """Three replicas, each of which has its two stages on one node."""
    stage = MegatronStage(shape_of(tensor=tensor, stages=2), spares=spares, successors=True)
    stage.commit(4)
    return stage


def nodes_after_losing_a_gpu(stage, node=0, needs_repair=True):
    stage.kill(DeviceId(node, 0), needs_repair=needs_repair)
    stage.answer()
    stage.run()
    stage.commit(stage.plan.resume_step)
    assert stage.plan.throughput == 1
    return {member.device.node for member in stage.ranks}


def test_the_drain_for_a_repair_needs_no_second_pause():
    stage = pipelines(spares=2)
    assert nodes_after_losing_a_gpu(stage) == {1, 2, 3}
    assert "nodes that need a repair are spares (node0)" in stage.plan.reason
    stage.handle(DrainRequested(0, "repair"))
    stage.wait()
    assert stage.controller.generation == 2


@pytest.mark.parametrize(("spares", "needs_repair"), [(1, True), (2, False)])
def test_ranks_stay_without_enough_spares_or_without_a_hardware_error(spares, needs_repair):
    assert 0 in nodes_after_losing_a_gpu(pipelines(spares), needs_repair=needs_repair)


def test_ranks_do_not_move_to_a_degraded_gpu():
    stage = pipelines(spares=2)
    stage.record(3, degraded=(DeviceId(3, 1),))
    assert 0 in nodes_after_losing_a_gpu(stage)


def test_a_tp_group_does_not_move_to_spares_on_different_nodes():
    stage = pipelines(spares=16, tensor=2)
    for gpu in stage.devices:
        if gpu.node >= 3 and gpu.index > 0:
            stage.kill(gpu)
    assert 0 in nodes_after_losing_a_gpu(stage)


@pytest.mark.parametrize(("spares", "nodes"), [(4, {2, 3, 4}), (2, {0, 1, 2, 3})])
def test_a_damaged_node_is_the_last_spare_to_be_used(spares, nodes):
    stage = pipelines(spares)
    nodes_after_losing_a_gpu(stage)
    assert nodes_after_losing_a_gpu(stage, node=1) == nodes

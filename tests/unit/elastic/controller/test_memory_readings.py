"""The controller plans with the ranks' measured memory, and falls back if a plan runs out of it."""

from dataclasses import replace

import pytest
from builders import step_done
from megatron_stage import MegatronStage, shape_of

from everstep.elastic.planning.shape.command_shape import command_shape, with_command
from everstep.elastic.protocol.gpu_memory import MemoryReading
from everstep.elastic.protocol.messages import Failed
from everstep.health.classify import ProcessExited, classify

# The first stage keeps 8 forward passes. On two replicas it keeps 9, or 12 in groups of 3.
SHAPE = replace(shape_of(tensor=1, stages=2, batch=6, microbatch_group=2), chunks=4)


@pytest.fixture(params=[False, True], ids=["one leader", "new leaders"])
def stage(request):
    return MegatronStage(SHAPE, successors=request.param)


def measure(stage, total, rank=0, peak=900, step=4):
    generation, member = stage.plan.generation, stage.ranks[rank]
    reading = MemoryReading(generation, 6, total, outside=50, resting=100, peak=peak)
    stage.commit(step)
    stage.report(member.device.node, step_done(generation, member, step, stage.now, memory=reading))
    stage.commit(step + 1)


def lose_a_gpu(stage):
    stage.kill(stage.ranks[-1].device)
    stage.answer()


def run_out_of_memory(stage):
    stage.run()
    member = stage.ranks[0]
    exited = ProcessExited(*member, 1, "", "OutOfMemoryError: CUDA out of memory")
    stage.handle(Failed(classify(exited, device_healthy=True, now=stage.now), None, None, None))
    stage.replace(member)
    stage.answer_and_retry()


@pytest.mark.parametrize(("total", "group", "peak"), [(1400, 3, 1300), (1360, 0, 1000)])
def test_the_fullest_gpu_decides_the_microbatch_group(stage, total, group, peak):
    measure(stage, total, rank=1)
    measure(stage, 9000, rank=0, step=6)
    lose_a_gpu(stage)
    entry = stage.entries("plan")[-1]
    assert stage.plan.megatron.microbatch_group == group
    assert (entry["expected_peak_bytes"], entry["allocatable_bytes"]) == (peak, total - 50)


def test_fewer_replicas_are_tried_if_it_is_unknown_how_much_of_the_peak_grows(stage):
    measure(stage, 1000)
    lose_a_gpu(stage)
    assert (len(stage.ranks), stage.plan.megatron.microbatch_group) == (4, 0)


def test_a_measurement_outlasts_plans_without_steps_and_updates(stage):
    measure(stage, 1100)
    lose_a_gpu(stage)
    memory = stage.plan.megatron.memory
    run_out_of_memory(stage)
    assert stage.plan.generation == 3 and stage.plan.megatron.memory == memory
    updated = with_command(SHAPE.with_megatron(memory=memory), command_shape(SHAPE))
    assert updated.megatron.memory.total == 1100


def test_the_peak_of_a_larger_group_is_not_taken_for_that_of_the_healthy_job(stage):
    measure(stage, 1400)
    lose_a_gpu(stage)
    before = stage.plan.megatron.memory
    stage.run()
    measure(stage, 1400, peak=1300, step=8)
    run_out_of_memory(stage)
    after = stage.plan.megatron.memory
    assert (after.replicas, after.activations) == (2, before.activations)


def test_the_scripts_own_group_is_tried_before_the_size_is_given_up(stage):
    stage.commit(4)
    lose_a_gpu(stage)
    for generation, group in (2, 3), (3, 0):
        assert (stage.plan.generation, stage.plan.megatron.microbatch_group) == (generation, group)
        assert len(stage.ranks) == 4 and not stage.plan.megatron.saves_first
        run_out_of_memory(stage)
    assert "ran out of memory on 4 GPUs" in stage.entries("waiting_for_devices")[0]["reason"]


def test_a_script_whose_schedule_rejects_other_groups_gets_its_own(stage):
    stage.commit(4)
    lose_a_gpu(stage)
    for _ in range(2):
        assert stage.plan.megatron.microbatch_group == 3
        stage.run()
        stage.raises(5, 0, error="IndexError: list index out of range")
        stage.answer_and_retry()
    assert (len(stage.ranks), stage.plan.megatron.microbatch_group) == (4, 0)

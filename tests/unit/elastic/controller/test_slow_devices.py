"""A GPU that stays slow is left out for a while, and then tried again."""

import pytest
from builders import limits, step_done
from megatron_stage import MegatronStage, shape_of

from everstep.elastic.protocol.messages import Quiesce
from everstep.health.events import DeviceId

SLOW = DeviceId(1, 0)


def train_until_a_pause(stage, slowness):
    for step in range(100):
        for member in stage.ranks:
            seconds = slowness if member.device == SLOW else 1.0
            done = step_done(1, member, step, stage.now, own_seconds=seconds)
            stage.report(member.device.node, done)
        stage.wait(1.0)
        if stage.sent(Quiesce):
            return step
    return None


@pytest.mark.parametrize("changes_leader", [False, True])
def test_a_straggler_is_left_out_and_returns_after_its_rest(changes_leader):
    stage = MegatronStage(shape_of(tensor=1), limits=limits(straggler_seconds=10))
    stage.commit(train_until_a_pause(stage, 3.0) + 1)
    assert stage.sent(Quiesce)[0].cause == "the job is 100% faster without node1/0"
    stage.answer()
    stage.run()
    stage.commit(stage.plan.resume_step)
    assert SLOW not in [member.device for member in stage.ranks]
    if changes_leader:
        stage.succeed()
    stage.wait(99)
    assert len(stage.sent(Quiesce)) == 1
    stage.wait(1)
    stage.wait()
    assert stage.entries("straggler")[-1]["reason"] == "node1/0 may be tried again"
    assert stage.sent(Quiesce)[-1].cause == "node1/0 can join the job"


def test_a_rank_without_timings_does_not_hide_a_straggler():
    stage = MegatronStage(shape_of(tensor=2), limits=limits(straggler_seconds=None))
    stage.run()
    untimed = next(member for member in stage.ranks if member.device != SLOW)
    for step in range(20):
        for member in stage.ranks:
            seconds = 0.0 if member == untimed else 3.0 if member.device == SLOW else 1.0
            done = step_done(1, member, step, stage.now, own_seconds=seconds)
            stage.report(member.device.node, done)
    assert [entry["device"] for entry in stage.entries("straggler")] == [str(SLOW)]


def test_a_straggler_stays_if_the_job_would_be_slower_without_it():
    stage = MegatronStage(shape_of(tensor=1), limits=limits(straggler_seconds=10))
    assert train_until_a_pause(stage, 1.4) is None
    assert [entry["device"] for entry in stage.entries("straggler")] == [str(SLOW)]

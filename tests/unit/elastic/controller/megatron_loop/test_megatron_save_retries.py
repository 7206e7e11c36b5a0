"""The controller asks Megatron's ranks to make up for a failed save."""

import pytest
from megatron_stage import SAVES, MegatronStage

from everstep.elastic.checkpoint.manifest import CheckpointId
from everstep.elastic.protocol.messages import SaveFailed, SaveRequested


@pytest.fixture
def stage():
    settings = {"timeout_seconds": 600.0, "every_seconds": None, "every_steps": 1000}
    return MegatronStage(checkpoints=SAVES.model_copy(update=settings))


def fail(stage, step):
    member, checkpoint = stage.ranks[-1], CheckpointId(step, stage.plan.generation)
    stage.report(member.device.node, SaveFailed(checkpoint, member, "the disk is full"))


def requests_after(stage, seconds):
    before = len(stage.sent(SaveRequested))
    stage.wait(seconds)
    return [request.after for request in stage.sent(SaveRequested)[before:]]


def test_the_pause_doubles_up_to_the_timeout(stage):
    for step, pause in enumerate([10, 20, 40, 80, 160, 320, 600, 600]):
        fail(stage, step)
        stage.commit(step)
        assert requests_after(stage, pause - 1) == []
        assert requests_after(stage, 1) == [step]
    assert len(stage.entries("checkpoint_alarm")) == 1


def test_the_request_waits_until_the_failed_step_is_committed(stage):
    stage.commit(2)
    fail(stage, 3)
    assert requests_after(stage, 20) == []
    stage.commit(3)
    assert requests_after(stage, 1) == [3]


def test_a_new_leader_retries_too(stage):
    fail(stage, 3)
    stage.commit(3)
    stage.succeed()
    assert requests_after(stage, 10) == [3]


def test_each_attempt_counts_until_one_succeeds(stage):
    stage.commit(3)
    fail(stage, 3)
    fail(stage, 3)
    stage.finalize(3)
    fail(stage, 3)
    assert [each["failures"] for each in stage.entries("checkpoint_given_up")] == [1, 2]
    assert requests_after(stage, 600) == []

"""The controller asks the ranks to make up for a failed save, and to save before a limit."""

import pytest
from megatron_stage import SAVES, MegatronStage

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.protocol.messages import (
    OwnFilesObserved,
    SaveFailed,
    SaveRequested,
    TimeLimitNear,
)
from everstep.elastic.protocol.own_files import OwnFiles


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


def test_each_time_limit_gets_one_save_that_does_not_end_the_job(stage):
    for step, (end_time, requests) in enumerate([(100, [0]), (100, []), (200, [2])]):
        stage.commit(step)
        stage.handle(TimeLimitNear(end_time))
        assert requests_after(stage, 1) == requests
        stage.finalize(step + 1)
    assert not any(request.last for request in stage.sent(SaveRequested))


def test_a_new_leader_saves_before_the_time_limit(stage):
    stage.commit(3)
    stage.handle(TimeLimitNear(100))
    stage.succeed()
    assert requests_after(stage, 1) == [3]


def test_time_limit_gets_no_checkpoint_that_would_lack_the_scripts_files(stage):
    own = OwnFiles(files=("ema.pt",), why_no_snapshots="it was saved", lacks_in_extra_saves=True)
    first = stage.ranks[0]
    stage.report(first.device.node, OwnFilesObserved(stage.plan.generation, first, 0, own))
    stage.handle(TimeLimitNear(100))
    assert requests_after(stage, 1) == []

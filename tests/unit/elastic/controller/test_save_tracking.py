"""The checkpoints that the controller asks for by time."""

from megatron_stage import MegatronStage

from everstep.elastic.config.checkpoint import CheckpointConfig
from everstep.elastic.protocol.messages import SaveRequested
from everstep.health.events import DeviceId


def asked(**settings):
    """A job that has just been asked for its first checkpoint, 100 s after its first step."""
    stage = MegatronStage(checkpoints=CheckpointConfig(every_seconds=100, **settings))
    stage.commit(0)
    stage.wait(0)
    stage.wait(100)
    assert requests(stage) == [(1, 0)]
    return stage


def requests(stage):
    return [(request.generation, request.after) for request in stage.sent(SaveRequested)]


def test_a_successor_asks_for_the_next_save_in_time():
    stage = asked()
    stage.commit(1)
    stage.finalize(1)
    stage.kill(DeviceId(1, 0))
    stage.answer()
    stage.run()
    stage.now += 60
    stage.succeed()
    stage.wait(39)
    assert requests(stage) == [(1, 0)]
    stage.wait(1)
    assert requests(stage) == [(1, 0), (2, 1)]


def test_a_save_that_is_still_under_way_at_the_next_interval_is_not_queued():
    stage = asked()
    stage.commit(1)
    stage.wait(100)
    assert requests(stage) == [(1, 0)]


def test_a_save_that_no_rank_reports_is_given_up_in_time():
    stage = asked(timeout_seconds=30, alarm_after=1)
    stage.commit(2)
    stage.wait(29)
    assert not stage.entries("checkpoint_given_up")
    stage.wait(1)
    assert stage.entries("checkpoint_given_up") and stage.entries("checkpoint_alarm")


def test_a_request_that_a_recovery_interrupts_is_repeated():
    stage = asked()
    stage.kill(DeviceId(1, 0))
    stage.answer()
    stage.run()
    stage.wait()
    assert requests(stage) == [(1, 0), (2, 0)]

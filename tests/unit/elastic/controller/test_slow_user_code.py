"""A worker that waits for data or runs a callback is reported, and is not killed for being late."""

from builders import committed
from stage import running

from everstep.elastic.controller.phases import Phase
from everstep.elastic.protocol.messages import NodeProgress, UserCodeSlow
from everstep.health.heartbeat import Activity
from tests.unit.elastic.controller.effect_filters import entries, fenced


def waits(stage, member, seconds):
    slow = UserCodeSlow(member, 4, Activity.DATA, seconds, stage.now)
    return stage.handle(NodeProgress(member.device.node, (slow,)))


def test_the_journal_has_the_begin_and_the_end_of_a_wait_of_many_workers():
    stage = running()
    stage.steps(3)
    began = stage.now
    stage.now += 10
    ((event, fields),) = entries(waits(stage, stage.placed[0], 10))
    assert (event, fields["activity"], fields["began_at"]) == (
        "user_code_slow",
        Activity.DATA,
        began,
    )
    assert fields["reason"] == (
        "node0/0 has been waiting for the data of step 4 for 10 s; health.data_timeout_seconds "
        "allows 10 min"
    )
    stage.now += 5
    assert not any(entries(waits(stage, each, 15)) for each in stage.placed)
    stage.now += 1
    assert entries(stage.steps(4)) == [("user_code_returned", {"step": 4, "ended_at": began + 15})]
    assert not entries(stage.steps(5))


def test_a_recovery_waits_for_it_for_as_long_as_it_reports():
    stage = running()
    stage.steps(3)
    slow, *others = stage.placed
    waits(stage, slow, 30)
    stage.connection_lost(others[-1])
    ((_, quiesce),) = entries(stage.wait(stage.limits.corroboration_seconds))
    assert "timed out in a collective, because node0/0 has been waiting for" in quiesce["reason"]
    stage.answers(dict.fromkeys(others, committed(3)))
    timeout = stage.limits.quiesce_timeout_seconds
    for _ in range(10):
        waits(stage, slow, 30)
        assert not fenced(stage.wait(timeout / 2))
    assert stage.controller.phase is Phase.QUIESCING
    assert fenced(stage.wait(timeout)) == [slow]

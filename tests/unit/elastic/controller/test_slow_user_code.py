"""A worker that waits for data is reported, and is not killed for being late."""

from megatron_stage import MegatronStage, shape_of

from everstep.elastic.controller.base.phases import Phase
from everstep.elastic.protocol.messages import ConnectionLost, NodeAlive, NodeProgress, UserCodeSlow
from everstep.health.heartbeat import Activity
from tests.unit.elastic.controller.effect_filters import entries, fenced


def waits(stage, member, seconds):
    slow = UserCodeSlow(member, 4, Activity.DATA, seconds, stage.now)
    return stage.handle(NodeProgress(member.device.node, (slow,)))


def test_the_journal_has_the_begin_and_the_end_of_a_wait_of_many_workers():
    stage = MegatronStage(shape_of(tensor=1))
    stage.commit(3)
    began = stage.now
    stage.now += 10
    ((event, fields),) = entries(waits(stage, stage.ranks[0], 10))
    assert (event, fields["activity"], fields["began_at"]) == (
        "user_code_slow",
        Activity.DATA,
        began,
    )
    assert fields["reason"] == (
        "node0/0 has been waiting for the data of iteration 5 for 10 s; "
        "health.data_timeout_seconds allows 10 min"
    )
    stage.now += 5
    assert not any(entries(waits(stage, each, 15)) for each in stage.ranks)
    stage.now += 1
    stage.commit(4)
    stage.commit(5)
    assert stage.entries("user_code_returned") == [{"step": 4, "ended_at": began + 15}]


def test_a_recovery_waits_for_it_for_as_long_as_it_reports():
    stage = MegatronStage(shape_of(tensor=1))
    stage.commit(3)
    slow, *others = stage.ranks
    waits(stage, slow, 30)
    stage.report(2, ConnectionLost(1, others[-1], "closed by peer"))
    stage.wait(stage.limits.corroboration_seconds)
    (quiesce,) = stage.entries("quiesce")
    assert "timed out in a collective, because node0/0 has been waiting for" in quiesce["reason"]
    stage.handle(NodeAlive(2, 0))
    stage.answer(1, 2)
    timeout = stage.limits.quiesce_timeout_seconds
    for _ in range(10):
        waits(stage, slow, 30)
        assert not fenced(stage.wait(timeout / 2))
    assert stage.controller.phase is Phase.QUIESCING
    assert fenced(stage.wait(timeout)) == [slow]

"""A rank that is profiled is neither a straggler nor late for a recovery."""

import pytest
from builders import step_done
from megatron_stage import MegatronStage, shape_of
from msgspec.structs import replace

from everstep.elastic.protocol.messages import ConnectionLost, NodeAlive, NodeProgress
from everstep.elastic.protocol.profiles import ProfileProgress, ProfileState
from tests.unit.elastic.controller.effect_filters import entries, fenced


def reports(stage, member, state, steps=20):
    note = ProfileProgress(7, stage.plan.generation, member, 0, state, 20, steps)
    return stage.handle(NodeProgress(member.device.node, (note,)))


@pytest.mark.parametrize(("profiled_steps", "is_named"), [(20, False), (3, True)])
def test_a_rank_may_be_slow_only_while_it_is_profiled(profiled_steps, is_named):
    stage, named = MegatronStage(), []
    slow = stage.ranks[0]
    for step in range(40):
        if step == 20:
            ((event, fields),) = entries(
                reports(stage, slow, ProfileState.STARTING, profiled_steps)
            )
            assert (event, fields["member"]) == ("profile", str(slow))
        for member in stage.ranks:
            done = step_done(stage.plan.generation, member, step, stage.now)
            done = replace(done, own_seconds=3.0 if member == slow and step >= 20 else 1.0)
            effects = stage.handle(NodeProgress(member.device.node, (done,)))
            named += [event for event, _ in entries(effects) if event == "straggler"]
    assert bool(named) == is_named


@pytest.mark.parametrize(("steps", "times"), [(1, 1), (9, 3)])
def test_a_recovery_waits_for_the_export_of_a_trace_but_not_for_ever(steps, times):
    stage = MegatronStage(shape_of(tensor=1))
    stage.commit(3)
    exporting, *others = stage.ranks
    reports(stage, exporting, ProfileState.STOPPING, steps)
    until = stage.now + times * stage.limits.progress_initial_seconds
    stage.report(2, ConnectionLost(1, others[-1], "closed by peer"))
    stage.wait(stage.limits.corroboration_seconds)
    stage.handle(NodeAlive(2, 0))
    stage.answer(1, 2)
    while stage.now < until:
        assert not fenced(stage.wait(5.0))
    assert fenced(stage.wait(stage.limits.quiesce_timeout_seconds)) == [exporting]

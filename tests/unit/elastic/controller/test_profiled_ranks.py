"""A rank that is profiled is neither a straggler nor late for a recovery."""

import pytest
from builders import committed, step_done
from msgspec.structs import replace
from stage import running

from everstep.elastic.protocol.messages import NodeProgress
from everstep.elastic.protocol.profiles import ProfileProgress, ProfileState
from tests.unit.elastic.controller.effect_filters import entries, fenced


def reports(stage, member, state, steps=20):
    note = ProfileProgress(7, stage.plan.generation, member, 0, state, 20, steps)
    return stage.handle(NodeProgress(member.device.node, (note,)))


@pytest.mark.parametrize(("profiled_steps", "is_named"), [(20, False), (3, True)])
def test_a_rank_may_be_slow_only_while_it_is_profiled(profiled_steps, is_named):
    stage, named = running(steps=100), []
    slow = stage.placed[0]
    for step in range(40):
        if step == 20:
            ((event, fields),) = entries(
                reports(stage, slow, ProfileState.STARTING, profiled_steps)
            )
            assert (event, fields["member"]) == ("profile", str(slow))
        for member in stage.placed:
            done = step_done(stage.plan.generation, member, step, stage.now)
            done = replace(done, own_seconds=3.0 if member == slow and step >= 20 else 1.0)
            effects = stage.handle(NodeProgress(member.device.node, (done,)))
            named += [event for event, _ in entries(effects) if event == "straggler"]
    assert bool(named) == is_named


@pytest.mark.parametrize(("steps", "times"), [(1, 1), (9, 3)])
def test_a_recovery_waits_for_the_export_of_a_trace_but_not_for_ever(steps, times):
    stage = running()
    stage.steps(3)
    exporting, *others = stage.placed
    reports(stage, exporting, ProfileState.STOPPING, steps)
    until = stage.now + times * stage.limits.progress_initial_seconds
    stage.connection_lost(others[-1])
    stage.wait(stage.limits.corroboration_seconds)
    stage.answers(dict.fromkeys(others, committed(3)))
    while stage.now < until:
        assert not fenced(stage.wait(1.0))
    assert fenced(stage.wait(stage.limits.quiesce_timeout_seconds)) == [exporting]

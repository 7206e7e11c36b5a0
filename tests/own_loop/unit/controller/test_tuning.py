"""The controller's decisions to consolidate failures, and its calibration from measured steps."""

import pytest
import stage as stages
from builders import committed, devices_of, job_shape, step_done

from everstep.elastic.controller.phases import Phase
from everstep.elastic.planning.job_shape import PlacementRules
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.messages import NodeProgress
from everstep.ntp.layout.atoms import AtomCounts

SIZES = {"counts": AtomCounts(4, 4, 4), "global_batch_size": 60}


def after_losing(shape, *devices):
    stage = stages.Stage(shape)
    for node in sorted({device.node for device in stage.devices}):
        stage.ready(node)
    stage.phases()
    stage.steps(0)
    lost = [stage.member(*device) for device in devices]
    for member in lost:
        stage.failed(member)
    stage.answers({member: committed(0) for member in stage.placed if member not in lost})
    stage.now += 5
    stage.phases()
    return stage


@pytest.mark.parametrize(("steps", "consolidates"), [(20, False), (200, True)])
def test_damage_is_gathered_if_enough_steps_are_left_to_pay_for_it(
    monkeypatch, steps, consolidates
):
    monkeypatch.setattr(stages, "devices_of", lambda shape, spares: devices_of(shape, 2))
    shape = job_shape(2, 3, steps, 2, rules=PlacementRules(tensor_across_nodes=False), **SIZES)
    stage = after_losing(shape, (0, 0), (3, 0))
    stage.wait(1)
    assert (stage.controller.phase is Phase.QUIESCING) is consolidates
    if consolidates:
        stage.answers(dict.fromkeys(stage.placed, committed(1)))
        assert stage.plan.degrees() == ((2, 2), (1, 1), (2, 2))
        stage.phases()
        assert stage.wait(1) == []


@pytest.mark.parametrize(("slower", "split"), [(2.05, (40, 20)), (1.5, (36, 24))])
def test_shares_follow_the_pace_that_a_reduced_replica_really_has(slower, split):
    stage = after_losing(job_shape(steps=200, **SIZES), (1, 0))
    assert stage.plan.batch_split == (40, 20)
    seconds = 40.0, 20 * slower
    for step in range(1, 25):
        assert stage.wait(70) == [] or step > 21
        if stage.controller.phase is Phase.QUIESCING:
            entry = stage.effects[0]
            assert isinstance(entry, JournalEntry) and entry.paces == {"TP1": 0.75}
            stage.answers(dict.fromkeys(stage.placed, committed(step - 1)))
            assert "measured speed of each TP degree" in stage.plan.reason
            break
        done = (
            step_done(2, m, step, stage.now, compute_seconds=seconds[m.device.node])
            for m in stage.placed
        )
        stage.handle(NodeProgress(0, tuple(done)))
    assert stage.plan.batch_split == split

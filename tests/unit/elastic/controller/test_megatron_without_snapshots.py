"""The controller of a job whose ranks take no snapshots."""

import pytest
from megatron_stage import SAVES, MegatronStage

from everstep.elastic.protocol.messages import Quiesce, SnapshotInterval, StopRequested


@pytest.mark.parametrize("successors", [False, True], ids=["one leader", "new leaders"])
def test_a_stop_leaves_all_of_the_grace_period_to_megatrons_save(successors):
    stage = MegatronStage(successors=successors)
    for rank in stage.ranks[:2]:
        stage.report(rank.device.node, SnapshotInterval(1, rank, 0, 1.0, "its state is odd"))
    assert [each["reason"] for each in stage.entries("no_snapshots")] == ["its state is odd"]
    stage.commit(4)
    stage.handle(StopRequested("SIGTERM", save=True))
    stage.wait(0.9 * SAVES.grace_seconds)
    assert not stage.sent(Quiesce)
    stage.finalize(4)
    stage.script_ends(4, is_early=True)
    assert stage.finish.outcome == "saved"


@pytest.mark.parametrize("successors", [False, True], ids=["one leader", "new leaders"])
@pytest.mark.parametrize("held", [0, 2], ids=["older ranks", "two held"])
@pytest.mark.parametrize(("room", "kept"), [(3, [(1, 6), (1, 4)]), (2, [(1, 4), None])])
def test_a_job_that_is_short_of_memory_keeps_only_the_safe_snapshot(successors, held, room, kept):
    stage = MegatronStage(successors=successors)
    stage.report(0, SnapshotInterval(1, stage.ranks[0], 2, 2.0, buffers=room, held=held))
    assert [entry["buffers"] for entry in stage.entries("snapshot_cost")] == [held or room]
    stage.commit(4)
    stage.snapshot(6, copied=False)
    stage.replace(stage.kill(stage.ranks[1].device))
    stage.answer()
    stage.wait()
    assert [stage.plan.megatron.restore, stage.plan.megatron.fallback] == kept

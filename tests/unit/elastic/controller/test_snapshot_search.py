"""Before it loads from disk, a job finds checkpoints that nobody reported."""

from megatron_stage import MegatronStage, shape_of

from everstep.elastic.controller.base.events import SnapshotsFound
from everstep.elastic.protocol.messages import CheckpointRefused, SnapshotInterval
from everstep.health.events import DeviceId


def recover(stage, *checkpoints):
    stage.on_disk = None
    stage.answer()
    stage.controller.handle(SnapshotsFound((), checkpoints), stage.now)
    stage.wait()
    return stage.plan.checkpoint.step


def failed_without_snapshots(**rules):
    stage = MegatronStage(shape_of(**rules))
    stage.report(0, SnapshotInterval(1, stage.ranks[0], 0, 1.0, "the host has too little memory"))
    stage.finalize(9)
    stage.replace(stage.kill(DeviceId(0, 0)))
    return stage


def test_an_unreported_checkpoint_is_loaded_unless_it_proves_damaged():
    stage = failed_without_snapshots()
    assert recover(stage, 9, 19) == 19
    plan = stage.plan
    stage.report(0, CheckpointRefused(plan.generation, stage.ranks[0], plan.checkpoint, "torn"))
    assert recover(stage, 9, 19) == 9


def test_the_checkpoint_that_a_run_fine_tunes_is_not_taken_for_its_own():
    assert recover(failed_without_snapshots(shares_save=True), 9, 499) == 9

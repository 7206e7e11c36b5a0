"""The controller of a job whose script saves files of its own."""

import pytest
from megatron_stage import MegatronStage

from everstep.elastic.protocol.messages import OwnFilesObserved, StopRequested
from everstep.elastic.protocol.own_files import OwnFiles

FOUND = OwnFiles(files=("ema.pt",), why_no_snapshots="ema.pt was saved", lacks_in_extra_saves=True)


@pytest.fixture(params=[False, True], ids=["one leader", "new leaders"])
def stage(request):
    stage = MegatronStage(successors=request.param)
    stage.commit(4)
    stage.finalize(4)
    stage.commit(5)
    return stage


def observe(stage, step, own):
    stage.report(0, OwnFilesObserved(stage.plan.generation, stage.ranks[0], step, own))


def recover(stage):
    stage.replace(stage.kill(stage.ranks[1].device))
    stage.answer()
    stage.wait()
    return stage.plan


def test_snapshots_from_before_a_file_showed_are_not_loaded(stage):
    observe(stage, 5, FOUND)
    plan = recover(stage)
    assert (plan.checkpoint.step, plan.megatron.restore) == (4, None)
    assert [each["reason"] for each in stage.entries("no_snapshots")] == ["ema.pt was saved"]


def test_snapshots_are_loaded_again_after_a_save_without_files(stage):
    observe(stage, 5, FOUND)
    observe(stage, 8, OwnFiles())
    stage.commit(9)
    assert recover(stage).megatron.restore == (1, 9)
    assert not any(each["bans"] for each in stage.entries("bans")[-1:])


def test_a_job_without_such_files_journals_nothing_about_them(stage):
    observe(stage, 5, OwnFiles())
    assert not stage.entries("own_files")


@pytest.mark.parametrize(("by_user", "outcome"), [(False, "saved"), (True, "interrupted")])
def test_a_job_that_may_not_save_is_requeued_from_the_scripts_checkpoint(stage, by_user, outcome):
    observe(stage, 5, FOUND)
    warning = StopRequested("the time limit is near", save=True)
    stage.handle(StopRequested.by_command(save=True) if by_user else warning)
    stage.script_ends(6, is_early=True)
    assert stage.finish.outcome == outcome
    assert "discards 2 iterations after iteration 5" in stage.finish.reason

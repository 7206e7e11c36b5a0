"""`everstep update` changes how a real job is operated, while its ranks train on."""

import pytest
from typer.testing import CliRunner

from everstep.trainer.cli.main import app
from everstep.trainer.launch.exit_codes import ExitCode
from tests.megatron.support.background import PACED

pytestmark = pytest.mark.chaos

TROUBLED = f"""
import os, runpy, threading, torch
from megatron.core.models.gpt import GPTModel
from megatron.training import training

def forward(model, *args, plain=GPTModel.forward, **kwargs):
    if torch.distributed.get_rank() == 0 and os.path.exists("hang"):
        os.rename("hang", "has-hung")
        threading.Event().wait()
    return plain(model, *args, **kwargs) * (1e3 if os.path.exists("spike") else 1)

def decide(*args, plain=training.checkpoint_and_decide_exit, **named):
    exits = plain(*args, **named)
    if os.path.isdir(folder := f"saved/iter_{{args[3]:07}}"):
        torch.save(torch.ones(1), f"{{folder}}/average.pt")
    return exits

GPTModel.forward = forward
if os.path.exists("saves-a-file"):
    training.checkpoint_and_decide_exit = decide
runpy.run_path({str(PACED)!r}, run_name="__main__")
"""


def start(job, *flags, **options):
    (script := job.folder / "pretrain_troubled.py").write_text(TROUBLED)
    job.configure(*flags, script=script, **options)
    return job.start("run")


def update(job, *settings):
    options = (f"--set={setting}" for setting in settings)
    result = CliRunner().invoke(app, ["update", str(job.run_dir), *options])
    assert result.exit_code == 0, result.output + job.logs()


def test_all_ranks_follow_a_new_policy_for_spikes_without_a_restart(job):
    launcher = start(job, gpus=2)
    job.wait_for(lambda: job.steps()[12:])
    update(job, "spike.window=8", "spike.threshold=40", "rerun.on_correct_result=halt")
    job.trains_with("node0/0", "node0/1")
    job.trains_with("node0/0", "node0/1")
    assert len(job.entries("plan")) == 1
    (job.folder / "spike").touch()
    assert job.finish(launcher).exit_code == ExitCode.FAILED_ON_RESULT_VALIDATION, job.logs()


def test_a_rank_that_hangs_already_is_ended_by_a_new_timeout_which_a_resume_keeps(job):
    launcher = start(job, health={"progress_floor_seconds": 3000})
    job.trains_with("node0/0")
    (job.folder / "hang").touch()
    job.wait_for((job.folder / "has-hung").exists)
    update(job, "health.progress_floor_seconds=5")
    job.wait_for(lambda: job.entries("hang"))
    job.trains_with("node0/0")
    assert job.end(launcher).exit_code == ExitCode.SAVED

    launcher = job.start("run")
    job.says(launcher, "The run keeps its settings (health.progress_floor_seconds=5.0)")
    job.trains_with("node0/0")
    (job.folder / "hang").touch()
    job.wait_for(lambda: job.entries("hang")[1:])


@pytest.mark.parametrize("remedy", ["megatron.protection=trusted", "megatron.stateless_saves=true"])
def test_the_remedy_for_a_file_in_the_checkpoints_brings_the_snapshots_back(job, stock, remedy):
    (job.folder / "saves-a-file").touch()
    launcher = start(job, "--save-interval 8")
    job.says(launcher, "average.pt was saved with a checkpoint")
    update(job, remedy)
    job.wait_for(lambda: job.entries("plan")[1:])
    job.trains_with("node0/0")
    # The file is saved again meanwhile.
    saved = len(job.entries("checkpoint"))
    job.wait_for(lambda: job.entries("checkpoint")[saved + 1 :])
    (job.folder / "hang").touch()
    update(job, "health.progress_floor_seconds=5")
    job.wait_for(lambda: job.entries("plan")[2:])

    pause, recovery = job.entries("plan")[1:3]
    # Any other checkpoint would lack the file, so the pause has followed one of the script's.
    assert pause["state_source"] == "checkpoint" and pause["resume_step"] % 8 == 0, job.logs()
    assert recovery["state_source"] != "checkpoint", job.logs()
    job.trains_with("node0/0")
    assert job.end(launcher).exit_code == ExitCode.SAVED
    job.check_losses(stock)

"""Commands without Megatron run at the level "restarts"."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest
import torch

from tests.e2e.scripts.command import run_script
from tests.e2e.torchrun.jobs import until

SCRIPT = Path(__file__).with_name("plain_ddp.py")
OPTIONS = "--nproc-per-node 3 --set cluster.spare_devices=1 --set megatron.protection=restarts"


def run_ddp(folder, trouble):
    return run_script(folder, OPTIONS, SCRIPT, folder, trouble)


def entries(run, event):
    return [entry for entry in run.journal if entry["event"] == event]


@pytest.fixture(scope="module")
def killed(tmp_path_factory):
    folder = tmp_path_factory.mktemp("killed")
    return folder, run_ddp(folder, "kill")


def test_a_ddp_script_resumes_from_its_own_checkpoint_after_a_kill(killed):
    folder, run = killed
    assert run.summary["outcome"] == "completed", run.output
    assert "rank 0 begins at step 4" in run.output and "rank 1 begins at step 4" in run.output
    assert torch.load(folder / "checkpoint.pt")[0] == 8
    (failure,) = entries(run, "failure")
    assert "SIGKILL" in str(failure)
    assert not entries(run, "script_error") and not run.left_over


@pytest.mark.chaos
def test_a_killed_ddp_script_ends_on_the_same_weights_as_under_torchrun(killed, tmp_path):
    options = "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"
    subprocess.run(
        [sys.executable, "-m", "torch.distributed.run", *options, SCRIPT, tmp_path], check=True
    )
    ours, stock = (torch.load(folder / "checkpoint.pt") for folder in (killed[0], tmp_path))
    torch.testing.assert_close(ours, stock, rtol=0, atol=0)


@pytest.mark.chaos
def test_a_bug_in_the_script_halts_the_job_and_blames_no_gpu(tmp_path):
    run = run_ddp(tmp_path, "bug")
    assert run.summary["outcome"] == "halted", run.output
    assert "AssertionError: a bug in the script" in entries(run, "halt")[0]["reason"]
    assert not entries(run, "failure") and not run.left_over


@pytest.mark.chaos
def test_sigterm_to_the_launcher_reaches_every_rank(tmp_path):
    def stop():
        until(lambda: len([*tmp_path.glob("waits-*")]) == 2)
        command = psutil.Process(int(next(tmp_path.glob("waits-*")).name.removeprefix("waits-")))
        _rank, _worker, launcher, *_ = command.parents()
        launcher.terminate()

    with ThreadPoolExecutor(1) as user:
        stopped, run = user.submit(stop), run_ddp(tmp_path, "wait")
    stopped.result()
    assert "rank 0 got SIGTERM" in run.output and "rank 1 got SIGTERM" in run.output
    assert not entries(run, "failure") and not entries(run, "script_error") and not run.left_over


def test_a_stopped_and_a_silent_command_resume_from_the_newest_complete_checkpoint(tmp_path):
    run = run_script(
        tmp_path,
        OPTIONS,
        "--set health.stopped_timeout_seconds=0.5 --set health.silence_timeout_seconds=8",
        f"--set megatron.resume_arguments=--load={{newest:{tmp_path}/step-*:done}}",
        SCRIPT.with_name("hangs_twice.py"),
        tmp_path,
    )
    assert run.summary["outcome"] == "completed", run.output
    hangs = (line for line in run.output.splitlines() if "the command hung" in line)
    stopped, silent = (line for line in hangs if "Incident:" not in line)
    assert "stopped (state T)" in stopped and "all ranks silent" in silent
    logs = "".join(log.read_text() for log in tmp_path.glob("run/logs/node*.log"))
    assert 'hangs_twice.py", line' in logs.partition("Stacks of a command that is silent")[2]
    assert "start 0 of rank 1 loads []" in run.output and "step-15 is incomplete" in run.output
    for rank in range(2):
        assert f"start 2 of rank {rank} loads ['step-10']" in run.output
    assert not entries(run, "failure") and not run.left_over


def test_a_command_that_would_overwrite_its_checkpoints_is_not_started_again(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(
        "import os, pathlib\n"
        "if os.environ['RANK'] == '0':\n"
        "    tracker = pathlib.Path(__file__).with_name('latest_checkpointed_iteration.txt')\n"
        "    tracker.write_text('1' if tracker.exists() else '8')\n"
        "    os.kill(os.getpid(), 9)\n"
    )
    flags = f"--load base --save {tmp_path} --save-interval 4"
    run = run_script(tmp_path, OPTIONS, script, flags)
    assert run.summary["outcome"] == "halted", run.output
    assert f"give --load {tmp_path}" in entries(run, "halt")[0]["reason"]
    assert (tmp_path / "latest_checkpointed_iteration.txt").read_text() == "8"

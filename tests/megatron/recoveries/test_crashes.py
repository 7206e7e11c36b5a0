"""The journal says how a process ended, also if nothing announced it."""

import os
import signal

import pytest

from everstep.trainer.launch.exit_codes import ExitCode
from tests.megatron.support.commands import FORGIVING
from tests.megatron.support.jobs import TINY, check_same_bits, kill, run_job

pytestmark = pytest.mark.chaos


def test_a_segmentation_fault_is_shown_with_its_stack(stock, tmp_path):
    fault = kill(3, "backward", replica=1, kind="segfault", heal_at_step=0)
    settings = [*FORGIVING, "parallel.min_replicas=2"]

    job = run_job(tmp_path, *TINY, faults=[fault], settings=settings)

    check_same_bits(job, stock(*TINY, ranks=2))
    (crash,) = job.run.summary["failures"]
    assert crash["device"] == "node0/1" and "SIGSEGV" in crash["line"]
    assert any("carry_out" in line for line in crash["log"])


def test_a_worker_that_is_stopped_from_outside_is_the_only_one_blamed(job, stock):
    job.configure(gpus=2, health={"stopped_timeout_seconds": 1})
    launcher = job.start("run")
    job.trains_with("node0/0", "node0/1")

    os.kill(launcher.worker(0, 1), signal.SIGSTOP)

    job.wait_for(lambda: job.entries("failure"))
    job.trains_with("node0/0", "node0/1")
    run = job.end(launcher)
    assert run.exit_code == ExitCode.SAVED and not run.left_over, run.output
    (failure,) = job.entries("failure")
    assert (failure["kind"], failure["device"]) == ("hang", "node0/1")
    assert "stopped (state T)" in failure["evidence"]
    job.check_losses(stock)


def test_a_job_that_loses_every_gpu_halts_and_names_the_first_failure(tmp_path):
    fault = {**kill(3, "forward"), "target": {"node": 0}}

    job = run_job(tmp_path, *TINY, faults=[fault], settings=["cluster.return_timeout_seconds=1"])

    assert job.run.exit_code == ExitCode.HALTED and not job.run.left_over, job.run.output
    (halt,), first = job.entries("halt"), job.entries("failure")[0]
    assert f"the first failure was on {first['device']}: " in halt["reason"]
    assert f"(see logs/node0-{first['device'][-1]}.1.log)" in halt["reason"]
    assert job.run.output.count(f"halted: {halt['reason']}") == 1

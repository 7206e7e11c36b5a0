"""After SIGKILL to a whole job, the same command resumes it from its newest checkpoint."""

import asyncio
import os
import signal
from random import Random

import pytest

from everstep.trainer.launch.exit_codes import ExitCode
from tests.e2e.torchrun.jobs import SECONDS
from tests.megatron.support.background import OWN_ETCD
from tests.support.cli import call
from tests.support.launcher import lose, wait_until_gone

pytestmark = pytest.mark.chaos

STEPS = 16
FLAGS = f"--save-interval 3 --exit-interval {STEPS}"


def wait_for_a_random_moment(job, launcher, rng):
    moment, step = rng.choice(["start", "step", "step", "save", "seal"]), rng.randrange(STEPS - 3)
    print(f"Killed at: {moment}, step {step}")
    match moment:
        case "start":
            launcher.wait_for_file(job.run_dir / "logs/node0-1.1.log")
        case "step":
            launcher.wait_for_lines(job.run_dir / "steps.jsonl", step + 1)
        case "save":
            launcher.wait_for_file(job.folder / f"saved/iter_{step - step % 3 + 3:07}")
        case "seal":
            job.wait_for(lambda: any(it["step"] >= step for it in job.entries("checkpoint")))


def check_resumes(job, stock):
    file = job.run_dir / "steps.jsonl"
    written = file.read_bytes().count(b"\n") if file.exists() else 0
    run = job.finish(job.start("run"))
    assert run.exit_code == ExitCode.SAVED and not run.left_over, run.output
    assert run.summary["committed_steps"] == STEPS
    # Megatron may have saved steps that the killed job had not yet written to its files.
    (restart,), plan = job.entries("restart"), job.entries("plan")[-1]
    assert restart["committed_steps"] >= written
    job.check_losses(stock, unrecorded=range(restart["committed_steps"], plan["resume_step"]))
    return run.summary


@pytest.mark.parametrize("seed", range(10))
def test_a_job_that_is_killed_at_a_random_moment_has_stock_losses(job, stock, seed):
    job.configure(FLAGS, gpus=2)
    launcher = job.start("run")
    wait_for_a_random_moment(job, launcher, Random(seed))

    lose(launcher)

    summary = check_resumes(job, stock)
    if job.entries("restart")[0]["committed_steps"]:
        (kill,) = (it for it in summary["incidents"] if it["kind"] == "killed")
        assert kill["repeated_steps"] >= summary["lost_steps"]


@pytest.mark.parametrize("store", [{}, OWN_ETCD], ids=["memory", "etcd"])
def test_a_job_resumes_while_the_processes_of_its_killed_launcher_still_end(job, stock, store):
    job.configure(FLAGS, store=store)
    launcher = job.start("run")
    launcher.wait_for_lines(job.run_dir / "steps.jsonl", 5)

    launcher.process.send_signal(signal.SIGKILL)

    check_resumes(job, stock)


def test_workers_that_are_all_killed_at_once_are_replaced(job, stock):
    job.configure(gpus=2)
    launcher = job.start("run")
    job.trains_with("node0/0", "node0/1")

    for worker in [launcher.worker(0, index) for index in range(2)]:
        os.kill(worker, signal.SIGKILL)

    job.wait_for(lambda: len(job.entries("failure")) == 2)
    job.trains_with("node0/0", "node0/1")
    run = job.end(launcher)
    assert run.exit_code == ExitCode.SAVED and not run.left_over, run.output
    job.check_losses(stock)


def test_a_killed_job_frees_its_name_in_an_etcd_that_outlives_it(job, etcd):
    asyncio.run(etcd.start())
    store = {"kind": "etcd", "endpoints": [etcd.endpoint], "controllers": 1}
    job.configure(store=store)
    first = job.start("run")
    job.wait_for(lambda: job.entries("start"))
    others = first.descendants()
    first.process.send_signal(signal.SIGKILL)
    assert wait_until_gone(others, SECONDS) == []

    second = job.start("run")

    job.says(second, "An earlier run of job run1 was killed")
    job.trains_with("node0/0")
    elsewhere = job.folder / "elsewhere"
    job.configure("--save saved-elsewhere", store=store)
    third = job.finish(job.launch(["run", job.config, "--run-dir", elsewhere]))
    assert third.exit_code == 2 and "Job run1 is running" in third.output, third.output
    assert not elsewhere.exists()

    stopped = call("stop", job.config)
    assert stopped.exit_code == 0 and "Job run1 is over (interrupted" in stopped.output
    assert "leader: controller0" in stopped.output
    run = job.finish(second)
    assert run.exit_code == ExitCode.INTERRUPTED and not run.left_over
    again = call("stop", job.config)
    assert again.exit_code == 2 and "The store has no job run1" in again.output

"""By default, a GPU must pass the burn-in before it trains."""

import os
import signal
from functools import partial
from pathlib import Path

import pytest

from everstep.trainer.tools.emulator import hardware
from tests.megatron.support.jobs import TINY, check_same_bits, kill, run_job

WRONG_MATMULS = {
    "at_step": 0,
    "kind": "bitflip",
    "target": {"replica": 1, "slot": 0},
    "args": {"state": "product"},
}


def record_burn_ins():
    """A patch: the burn-in writes to the file `findings`."""
    from everstep.trainer.burn_in import admission

    check_device = admission.check_device

    def recording(device, *more):
        for finding in check_device(device, *more):
            with Path("findings").open("a") as file:
                file.write(f"{device} {finding.check}: {finding.outcome.name}\n")
            yield finding

    admission.check_device = recording


def test_gpus_that_pass_the_burn_in_train_and_one_that_fails_is_kept_out(stock, tmp_path):
    faults, patches = [WRONG_MATMULS], [record_burn_ins]
    job = run_job(tmp_path, *TINY, gpus=3, spares=1, faults=faults, patches=patches)
    check_same_bits(job, stock(*TINY, ranks=2))
    assert sorted((tmp_path / "findings").read_text().splitlines()) == [
        "cuda:0 memory: HEALTHY",
        "cuda:0 products in bfloat16: HEALTHY",
        "cuda:1 products in bfloat16: WRONG",
        "cuda:2 memory: HEALTHY",
        "cuda:2 products in bfloat16: HEALTHY",
    ]
    (failure,) = job.run.summary["failures"]
    assert (failure["kind"], failure["device"]) == ("sdc", "node0/1")
    (entry,) = job.entries("failure")
    assert "a matmul of 64x64 and 64x64 in bfloat16 gave" in entry["evidence"]
    (plan,) = job.entries("plan")
    assert sorted(plan["slots"].values()) == ["node0/0#1", "node0/2#1"]


def break_burn_in(how):
    """A patch: the memory test fails on every GPU, and counts its runs in the file `burn-ins`."""
    from everstep.trainer.burn_in import checks

    def wrong_word(*_):
        with Path("burn-ins").open("a") as file:
            file.write("x")
        if how == "SIGSEGV":
            os.kill(os.getpid(), signal.SIGSEGV)
        if how == "CUDA error":
            raise RuntimeError("CUDA error: invalid argument")
        while how == "did not end":
            signal.pause()
        return how

    checks.wrong_word = wrong_word


VARIANTS = ("CUDA error", "did not end", "a wrong word")


@pytest.mark.parametrize(
    "how", ["SIGSEGV", *(pytest.param(how, marks=pytest.mark.chaos) for how in VARIANTS)]
)
def test_job_warns_and_trains_if_every_gpu_fails_the_burn_in(stock, tmp_path, how):
    job = run_job(
        tmp_path,
        *TINY,
        nodes=2,
        gpus=1,
        faults=[kill(2, "forward", replica=1, heal_at_step=0)],
        settings=["health.spawn_timeout_seconds=60"] if how == "did not end" else [],
        patches=[partial(break_burn_in, how)],
    )
    check_same_bits(job, stock(*TINY, ranks=2))
    (warning,) = (line for line in job.run.output.splitlines() if "Every GPU failed" in line)
    assert how in warning
    (failure,) = job.entries("failure")
    assert failure["fault"] is not None
    assert (tmp_path / "burn-ins").read_text() == "xx", "the new worker must skip the burn-in"


@pytest.mark.chaos
def test_a_gpu_that_a_new_interpreter_cannot_use_either_is_kept_out(tmp_path, monkeypatch):
    broken = tmp_path / "hardware"
    broken.mkdir()
    monkeypatch.setenv(hardware.FOLDER, str(broken))
    hardware.Hardware(broken).kill_gpu(0)
    job = run_job(tmp_path / "job", *TINY, gpus=2, spares=1)
    assert job.run.exit_code == 0, job.run.output
    assert "CUDA error" in job.entries("failure")[0]["evidence"]
    assert [*job.entries("plan")[-1]["slots"].values()] == ["node0/1#1"]

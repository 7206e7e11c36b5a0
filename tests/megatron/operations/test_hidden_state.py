"""A script's unregistered random generator makes its spikes vanish in a rerun."""

import pytest

from tests.megatron.support import PROGRAMS, spikes
from tests.megatron.support.jobs import kill, run_job
from tests.megatron.support.reruns import anomalies

NOISY = {"script": PROGRAMS / "pretrain_noisy.py", "settings": spikes.AFTER_TEN_STEPS}
FLAGS = *spikes.FLAGS, "--num-layers 1 --micro-batch-size 4"


def test_a_failed_control_blames_nobody_and_ends_the_reruns(tmp_path, monkeypatch):
    monkeypatch.setenv("SPIKE", "12")
    job = run_job(tmp_path, *FLAGS, "--train-iters 24", gpus=1, **NOISY)

    assert anomalies(job) == [
        (11, "undecided", "redo", None),
        (11, "undecided", "continue", None),
        (21, "undecided", "continue", None),
    ], job.run.output
    assert "iteration 11, repeated as a control, had loss" in job.run.output
    assert "an earlier rerun has shown that a recovery changes the results" in job.run.output
    assert not job.entries("error_counted")
    assert job.run.summary["outcome"] == "completed"


@pytest.mark.chaos
def test_a_gpu_that_is_always_wrong_is_removed_although_the_control_fails(tmp_path):
    fault = kill(11, "forward", kind="spike", args={"factor": 1e6, "persistent": True})
    job = run_job(tmp_path, *FLAGS, gpus=2, spares=1, faults=[fault], **NOISY)

    assert anomalies(job)[-1] == (10, "persistent", "fence", "node0/0"), job.run.output
    assert job.entries("anomaly")[-1]["passed_control"] is False
    assert max(line["loss"] for line in job.run.steps) < 10


@pytest.mark.chaos
def test_a_gpu_that_breaks_after_a_failed_control_is_removed_too(tmp_path, monkeypatch):
    monkeypatch.setenv("SPIKE", "12")
    fault = kill(14, "forward", kind="spike", args={"factor": 1e6, "persistent": True})
    job = run_job(tmp_path, *FLAGS, "--train-iters 19", gpus=2, spares=1, faults=[fault], **NOISY)

    assert anomalies(job)[-1] == (16, "persistent", "fence", "node0/0"), job.run.output

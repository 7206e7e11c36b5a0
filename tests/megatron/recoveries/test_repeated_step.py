"""The repeated step of a recovery finds state that no snapshot has, and excuses random data."""

import pytest

from tests.gpu.stock_megatron.jobs import SMALL
from tests.megatron.support import PROGRAMS
from tests.megatron.support.jobs import check_in_place, check_same_bits, kill, run_job

SCRIPT = {
    "script": PROGRAMS / "pretrain_unrepeatable.py",
    "transformer_engine": True,
}
KILL = [kill(3, "backward", heal_at_step=0)]


def outcomes(job):
    return [f"{it['kind']} {it['outcome']}" for it in job.entries("recovery_checked")]


def test_a_script_with_hidden_state_starts_again_as_under_torchrun(stock, tmp_path):
    flags = SMALL, "--save saved --save-interval 100"
    job = run_job(tmp_path, *flags, gpus=1, faults=KILL, **SCRIPT)
    retries = ["same_layout retried"] * 2
    assert outcomes(job) == [*retries, "same_layout mismatch", "checkpoint verified"]
    assert "failed its check" in job.entries("no_snapshots")[0]["reason"]
    check_same_bits(job, stock(*flags, ranks=1, **SCRIPT))


def report_wrong_losses_at_first():
    """A patch: the loss is 5% too high until the first failure."""
    from everstep.trainer.rank.steps import StepCoordinator

    def log(steps, step, logged, plain=StepCoordinator.step_logged):
        if steps._assignment.megatron.restore is None:
            for loss in logged.losses.values():
                loss.mul_(1.05)
        plain(steps, step, logged)

    StepCoordinator.step_logged = log


@pytest.mark.chaos
def test_a_wrong_loss_before_a_failure_costs_no_step_and_no_snapshots(tmp_path):
    faults = [kill(3, "optimizer", heal_at_step=0)]
    patches = [report_wrong_losses_at_first]
    job = run_job(tmp_path, SMALL, faults=faults, patches=patches, transformer_engine=True)
    assert outcomes(job)[-1] == "same_layout old_result_suspect", job.run.output
    assert (job.run.summary["outcome"], job.run.summary["lost_steps"]) == ("completed", 0)
    assert "is verified" not in job.run.output and not job.entries("no_snapshots")


def test_a_script_that_changes_with_each_run_gets_new_processes_and_loses_no_step(
    stock, tmp_path, monkeypatch
):
    monkeypatch.setenv("COUNTS_RUNS", "1")
    job = run_job(tmp_path, SMALL, faults=[kill(3, "optimizer", heal_at_step=0)], **SCRIPT)
    assert outcomes(job) == ["in_place retried", "same_layout verified", "in_place mismatch"]
    assert not job.run.summary["lost_steps"] and not job.entries("no_snapshots")
    reference = stock(SMALL, ranks=2, environment={"COUNTS_RUNS": "1"}, **SCRIPT)
    check_in_place(job, reference, kept=[1, 0])


@pytest.mark.chaos
def test_a_script_with_hidden_state_and_no_checkpoints_halts(tmp_path):
    job = run_job(tmp_path, SMALL, gpus=1, faults=KILL, **SCRIPT)
    assert "failed its check: the repeated iteration" in job.entries("halt")[0]["reason"]


@pytest.mark.chaos
def test_random_augmentation_costs_no_step_and_no_snapshots(tmp_path, monkeypatch):
    monkeypatch.setenv("AUGMENTS", "1")
    job = run_job(tmp_path, SMALL, gpus=1, faults=KILL, **SCRIPT)
    assert outcomes(job) == ["same_layout not_verified"]
    assert "changes a sample each time" in job.run.output
    assert (job.run.summary["outcome"], len(job.entries("plan"))) == ("completed", 2)

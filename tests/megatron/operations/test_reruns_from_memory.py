"""Where Megatron's rerun state machine would end the job, the step is repeated from memory."""

import pytest

from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL
from tests.megatron.support.jobs import check_same_bits, run_job
from tests.megatron.support.reruns import (
    FLAGS,
    SAVES,
    anomalies,
    drift_apart,
    saved_iteration,
    wrong,
)


@pytest.mark.chaos
def test_a_transient_error_is_redone_and_a_wrong_gpu_is_fenced(stock, tmp_path):
    faults = [wrong(2), wrong(4, replica=1, persistent=True)]
    job = run_job(tmp_path, *FLAGS, gpus=3, spares=1, faults=faults)

    assert anomalies(job) == [
        (2, "transient", "redo", "node0/0"),
        (4, "undecided", "redo", "node0/1"),
        (4, "undecided", "redo", None),
        (4, "undecided", "redo", "node0/1"),
        (4, "persistent", "fence", "node0/1"),
    ], job.run.output
    assert [(each["device"], each["kind"]) for each in job.entries("failure")] == [
        ("node0/1", "sdc")
    ]
    assert not job.entries("checkpoint")
    check_same_bits(job, stock(*FLAGS, ranks=2))


@pytest.mark.chaos
def test_without_other_gpus_the_job_saves_and_asks_for_them(tmp_path):
    flags = *FLAGS, SAVES, "--tensor-model-parallel-size 2"
    job = run_job(tmp_path, *flags, faults=[wrong(3, persistent=True)])

    assert [each[:3] for each in anomalies(job)] == [
        *[(3, "undecided", "redo")] * 3,
        (3, "undecided", "halt"),
    ]
    assert job.run.summary["outcome"] == "resume_to_disambiguate", job.run.output
    assert saved_iteration(job) == 3
    assert not job.entries("failure")


@pytest.mark.chaos
@pytest.mark.parametrize("save_interval", [100, 2])
def test_a_wrong_gpu_is_fenced_in_a_job_without_snapshots(tmp_path, save_interval):
    flags = *FLAGS, SAVES, f"--save-interval {save_interval}"
    faults = [wrong(3, replica=1, persistent=True)]
    settings = ["megatron.snapshots=false"]
    job = run_job(tmp_path, *flags, gpus=3, spares=1, faults=faults, settings=settings)

    assert anomalies(job)[2][1:] == ("persistent", "fence", "node0/1"), job.run.output
    assert job.run.summary["outcome"] == "completed"


def spoil_the_data():
    """A patch: whoever has rank 1 computes NaN in step 3."""
    from everstep.trainer.features.hangs.faults import RankFaults

    RankFaults.is_idle = False
    RankFaults.output_factor = lambda self, step: float(
        "nan" if (self._assignment.rank, step) == (1, 3) else 1
    )


@pytest.mark.chaos
def test_an_error_that_other_gpus_repeat_ends_the_job_and_blames_none(tmp_path):
    job = run_job(tmp_path, *FLAGS, SAVES, gpus=3, spares=1, patches=[spoil_the_data])

    assert anomalies(job) == [
        (3, "undecided", "redo", "node0/1"),
        (3, "undecided", "redo", None),
        (3, "undecided", "redo", "node0/1"),
        (3, "correct", "halt", None),
    ]
    assert job.run.summary["outcome"] == "failed_on_result_validation", job.run.output
    assert saved_iteration(job) == 3
    assert not job.entries("failure")


@pytest.mark.chaos
def test_different_weights_roll_back_to_a_checkpoint_from_before_the_last_check(stock, tmp_path):
    flags = SMALL, LOCAL_LAYERS, "--train-iters 9 --check-weight-hash-across-dp-replicas-interval 4"
    job = run_job(tmp_path, *flags, "--save saved --save-interval 3", patches=[drift_apart])

    assert anomalies(job) == [(7, "undecided", "rollback", None)]
    plan = job.entries("plan")[-1]
    assert (plan["state_source"], plan["resume_step"]) == ("checkpoint", 3)
    check_same_bits(job, stock(*flags, ranks=2))

"""At any size that `everstep scale` asks for, a job trains as stock does at the first."""

import pytest
import torch

from tests.megatron.support.flags import EXPERTS, PIPELINE, SHARDED
from tests.megatron.support.guests import SETTINGS, check_like_stock, degrees
from tests.megatron.support.jobs import kill, run_job
from tests.megatron.support.numbered import samples
from tests.megatron.support.scaling import FLAGS, OPTIONS, run_scaled


@pytest.mark.parametrize(
    ("flags", "gpus", "sizes"),
    [
        pytest.param(SHARDED, 1, [2, 4, 3], id="dense"),
        pytest.param(f"{SHARDED} {EXPERTS}", 1, [2, 4, 3], id="MoE", marks=pytest.mark.chaos),
        pytest.param(f"{SHARDED} {PIPELINE}", 2, [2, 1, 3], id="PP", marks=pytest.mark.chaos),
    ],
)
def test_a_scaled_job_has_the_samples_and_losses_of_stock(stock, tmp_path, flags, gpus, sizes):
    reference = stock(FLAGS, flags, ranks=2 * gpus, **OPTIONS)
    job, said, status = run_scaled(tmp_path, sizes[1:], flags, gpus=gpus, nodes=2)
    assert status.exit_code == 0 and "3 replicas, as requested" in status.output, status.output
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert f"Node {min(sizes[1:])} is free" in said
    plans = job.entries("plan")
    assert [len(plan["degrees"]) for plan in plans] == sizes
    assert not any(plan["lost_steps"] or plan["redone"] for plan in plans)
    assert not job.entries("failure") and not job.run.summary["ledger"]["degraded"]
    losses, first_size = [line["loss"] for line in job.run.steps], plans[1]["resume_step"]
    assert losses[:first_size] == reference.losses[:first_size]
    assert losses == pytest.approx(reference.losses, abs=1e-5)
    assert samples(job) == samples(reference)
    ours, theirs = job.ranks.ranks[0], reference.ranks[0]
    torch.testing.assert_close(ours.weights, theirs.weights, atol=1e-5, rtol=0)
    assert not job.run.left_over


@pytest.mark.chaos
def test_a_checkpoint_of_a_larger_size_is_resumed_at_the_first(stock, tmp_path):
    saving = f"{SHARDED} --save saved --save-interval 100 --exit-interval 14"
    grown, _, _ = run_scaled(tmp_path, [3], saving, gpus=1, nodes=2)
    assert grown.run.summary["outcome"] == "saved", grown.run.output
    settings = ["parallel.max_replicas=4"]
    job = run_job(tmp_path, FLAGS, saving, gpus=1, nodes=2, settings=settings, **OPTIONS)
    assert degrees(job) == [[1, 1], [1, 1, 1], [1, 1]]
    check_like_stock(job, stock(FLAGS, SHARDED, ranks=2, **OPTIONS))


@pytest.mark.chaos
def test_a_job_that_has_grown_keeps_a_damaged_replica_as_a_guest(stock, tmp_path):
    """Megatron's world then has the size that the flags describe, but not the whole batch."""
    flags, faults = f"{SHARDED} --tensor-model-parallel-size 2", [kill(14, "backward", 1, 1)]
    job, _, _ = run_scaled(tmp_path, [2], flags, SETTINGS, gpus=2, faults=faults)
    assert degrees(job) == [[2], [2, 2], [2, 1]]
    check_like_stock(job, stock(FLAGS, flags, ranks=2, **OPTIONS))

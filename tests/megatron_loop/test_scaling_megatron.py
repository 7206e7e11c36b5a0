"""`everstep scale` on Megatron's loop: at any size, the job trains as stock does at the first."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import torch

from tests.allocation.jobs import until
from tests.chaos.test_scaled_jobs import call, scale
from tests.megatron_loop.jobs import run_job
from tests.megatron_loop.test_fewer_replicas import EXPERTS, PIPELINE, SCRIPT, SHARDED, samples
from tests.stock.jobs import SMALL

# Dropout masks depend on the layout, and Adam would amplify the rounding of tiny gradients.
FLAGS = f"""{SMALL} --hidden-dropout 0 --attention-dropout 0 --adam-eps 1e-3 --train-iters 19
--global-batch-size 16 --micro-batch-size 2 --eval-interval 9"""


def wait_for_scaling(folder):
    """A patch: once the ranks have committed a step of theirs, they say so, and wait until they are
    to pause or the test lets them finish."""
    from everstep.trainer.megatron_loop.steps import Steps

    begin = Steps.step_begins

    def beginning(self, number):
        plan = self._assignment.plan
        if number == plan.resume_step + 4:
            (folder / "waits").touch()
            until(lambda: self._wants_pause or (folder / "finish").exists())
        begin(self, number)

    Steps.step_begins = beginning


@pytest.mark.parametrize(
    ("flags", "gpus", "sizes"),
    [
        pytest.param(SHARDED, 1, [2, 4, 3], id="dense"),
        pytest.param(f"{SHARDED} {EXPERTS}", 1, [2, 4, 3], id="MoE", marks=pytest.mark.chaos),
        pytest.param(f"{SHARDED} {PIPELINE}", 2, [2, 1, 3], id="PP", marks=pytest.mark.chaos),
    ],
)
def test_a_scaled_job_has_the_samples_and_losses_of_stock(stock, tmp_path, flags, gpus, sizes):
    options = {"script": SCRIPT, "transformer_engine": True}
    reference = stock(FLAGS, flags, ranks=2 * gpus, **options)
    settings = ["parallel.max_replicas=4"]
    patches = [partial(wait_for_scaling, tmp_path)]
    with ThreadPoolExecutor() as threads:
        run = partial(run_job, gpus=gpus, nodes=2, settings=settings, patches=patches, **options)
        running = threads.submit(run, tmp_path, FLAGS, flags)
        try:
            until(lambda: (tmp_path / "waits").exists() or running.done())
            said = [scale(tmp_path / "run", replicas) for replicas in sizes[1:]]
            status = call("status", tmp_path / "run")
        finally:
            (tmp_path / "finish").touch()
    job = running.result()
    assert status.exit_code == 0 and "3 replicas, as requested" in status.output, status.output
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert f"node {min(sizes[1:])} is free" in "".join(said)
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

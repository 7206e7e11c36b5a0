"""A job that loses a GPU for a while, compared with stock Megatron on all of its GPUs."""

from functools import partial

import pytest
import torch

from tests.gpu.stock_megatron.jobs import SMALL
from tests.megatron.support.disturbances import wait_for_growth
from tests.megatron.support.jobs import kill, run_job
from tests.megatron.support.numbered import SCRIPT, samples

# A checkpoint of another size loses the dropout masks, and Adam would amplify tiny rounding errors.
FLAGS = f"""{SMALL} --hidden-dropout 0 --attention-dropout 0 --adam-eps 1e-3 --train-iters 11
--micro-batch-size 1 --eval-interval 5"""


def check_shrinks_and_grows(stock, folder, flags, full, fewer, script=SCRIPT, **of_stock):
    """The job goes from `full` to `fewer` GPUs and back, with the samples, the losses and the
    optimizer's state of the undisturbed run. Returns the job."""
    options = {"script": script, "transformer_engine": True}
    reference = stock(FLAGS, flags, ranks=full, **options, **of_stock)
    faults, patches = [kill(2, "backward", 1, heal_at_step=3)], [partial(wait_for_growth, 7)]
    job = run_job(folder, FLAGS, flags, gpus=full, faults=faults, patches=patches, **options)
    assert job.run.summary["outcome"] == "completed", job.run.output
    plans = job.entries("plan")
    assert [sum(map(sum, plan["degrees"])) for plan in plans] == [full, fewer, full]
    assert all(plan["snapshot"] is not None and not plan["lost_steps"] for plan in plans[1:])
    assert [line["loss"] for line in job.run.steps] == pytest.approx(reference.losses, abs=1e-5)
    assert samples(job) == samples(reference)
    for ours, theirs in zip(job.ranks.ranks, reference.ranks, strict=True):
        assert theirs.optimizer_state
        torch.testing.assert_close(ours.optimizer_state, theirs.optimizer_state, atol=1e-5, rtol=0)
    return job

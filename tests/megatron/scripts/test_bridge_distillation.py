"""Bridge's `distill` has snapshots, and continues on fewer replicas."""

import pytest
import torch
import yaml

from tests.megatron.support.bridge_jobs import EXACT, STOCK, run_recipe
from tests.megatron.support.jobs import check_in_place, kill

pytestmark = pytest.mark.chaos

DISTILL = "teacher=True"


@pytest.mark.parametrize("more", ["", "model.tensor_model_parallel_size=2"])
def test_a_snapshot_leads_to_the_bits_of_the_stock_run(stock, tmp_path, more):
    given = DISTILL, "train.global_batch_size=2 train.train_iters=4", more
    reference = stock(*given, ranks=2, **STOCK)
    job = run_recipe(tmp_path, *given, gpus=3, spares=1, faults=[kill(2, "backward")])
    check_in_place(job, reference, kept=[1])
    plan = job.entries("plan")[-1]
    assert (plan["state_source"], plan["lost_steps"]) == ("peers", 0)


def test_without_a_spare_it_has_the_same_losses_on_fewer_replicas(stock, tmp_path):
    given = DISTILL, EXACT, "train.global_batch_size=3"
    reference = stock(*given, ranks=3, **STOCK)
    job = run_recipe(tmp_path, *given, gpus=3, faults=[kill(2, "backward", 1)])
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert [len(plan["degrees"]) for plan in job.entries("plan")] == [3, 2]
    for number, step in job.ranks.steps.items():
        assert step.losses == pytest.approx(reference.steps[number].losses, abs=1e-5)
    ours, theirs = job.ranks.ranks[0], reference.ranks[0]
    torch.testing.assert_close(ours.weights, theirs.weights, atol=1e-5, rtol=0)


def test_the_dry_run_says_why_it_gets_no_guest(tmp_path):
    given = DISTILL, "model.tensor_model_parallel_size=2"
    run = run_recipe(tmp_path, *given, gpus=4, options="--dry-run").run
    megatron = yaml.safe_load(run.output[run.output.index("#") :])["megatron"]
    assert (
        "teacher" in megatron["why_not"]["guests"] and "fewer_replicas" not in megatron["why_not"]
    )

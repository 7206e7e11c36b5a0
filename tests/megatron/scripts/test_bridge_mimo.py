"""Recipes on Bridge's MIMO loop have snapshots, and resume from their checkpoints."""

import signal
from functools import partial

import pytest
import yaml

from everstep.trainer.launch.exit_codes import ExitCode
from tests.gpu.stock_megatron.oracle import run_stock
from tests.gpu.stock_megatron.results import bit_differences
from tests.megatron.support.bridge_jobs import RECIPE, STOCK, run_recipe
from tests.megatron.support.disturbances import lose_memory_with_workers, signal_the_job
from tests.megatron.support.jobs import check_in_place, check_same_bits, kill
from tests.megatron.support.spares import check_warm_spare_joined, losing

MIMO = RECIPE.with_name("recipe_of_bridge_mimo.py")
STOCK_MIMO = STOCK | {"script": MIMO}
run_mimo = partial(run_recipe, script=MIMO)


@pytest.mark.parametrize(
    ("given", "ranks", "lost"),
    [
        ("", 2, 1),
        pytest.param("tensor=2", 4, 0, marks=pytest.mark.chaos),
        pytest.param("replicas=2 model.freeze_language_model=True", 3, 0, marks=pytest.mark.chaos),
    ],
)
def test_a_snapshot_leads_to_the_bits_of_the_stock_run(stock, tmp_path, given, ranks, lost):
    """Bridge opens the last language rank's GPU in the last rank too, which the emulator reports
    with that GPU's number. Another GPU fails, so that the reports equal those of the stock run."""
    given += " checkpoint.save_interval=4"
    reference = stock(given, ranks=ranks, **STOCK_MIMO)
    job = run_mimo(tmp_path, given, gpus=ranks + 1, spares=1, faults=[kill(3, "backward", lost)])
    check_in_place(job, reference, kept=[ranks - 1])
    plan = job.entries("plan")[-1]
    assert (plan["state_source"], plan["lost_steps"]) == ("peers", 0)
    assert [each["step"] for each in job.entries("checkpoint")] == [3, 5]


@pytest.mark.chaos
def test_it_recovers_from_a_checkpoint_when_the_snapshots_are_lost(stock, tmp_path):
    faults = [kill(4, "backward", 1, heal_at_step=0)]
    patches = [partial(lose_memory_with_workers, 0, 1)]
    given = "checkpoint.load=None"
    job = run_mimo(tmp_path, given, gpus=1, nodes=2, faults=faults, patches=patches)
    check_same_bits(job, stock(given, ranks=2, **STOCK_MIMO))
    assert job.entries("plan")[-1]["state_source"] == "checkpoint"


@pytest.mark.chaos
def test_it_exits_is_stopped_and_moves_out(stock, tmp_path):
    given = "train.train_iters=9 checkpoint.save_interval=100"
    first = run_mimo(tmp_path, given, "train.exit_interval=2")
    assert (first.run.exit_code, len(first.run.steps)) == (ExitCode.SAVED, 2), first.run.output
    (tmp_path / "returned").unlink()
    second = run_mimo(tmp_path, given, patches=[partial(signal_the_job, 4, signal.SIGUSR1)])
    assert (second.run.exit_code, len(second.run.steps)) == (ExitCode.SAVED, 6), second.run.output
    assert not (tmp_path / "returned").exists()
    rest = run_stock(tmp_path, given, ranks=2, **STOCK_MIMO)
    assert list(rest.steps) == [7, 8, 9]
    assert not bit_differences(rest, stock(given, ranks=2, **STOCK_MIMO), from_step=7)


@pytest.mark.chaos
def test_a_step_with_a_transient_nan_is_repeated(stock, tmp_path):
    given = "checkpoint.load=None"
    job = run_mimo(tmp_path, given, faults=[kill(2, "forward", kind="nan_loss")])
    check_same_bits(job, stock(given, ranks=2, **STOCK_MIMO))
    assert job.entries("anomaly")[-1]["diagnosis"] == "transient", job.run.output
    assert job.entries("plan")[-1]["state_source"] == "peers"


@pytest.mark.chaos
def test_with_the_encoder_first_it_has_warm_spares_and_a_validation_loss(stock, tmp_path):
    given = "encoder_first=True"
    check_warm_spare_joined(job := run_mimo(tmp_path, given, **losing(2, replica=1)))
    check_same_bits(job, stock(given, ranks=2, **STOCK_MIMO))
    assert [line["step"] for line in job.run.steps if line.get("valid_loss")] == [4]


def dry_run(folder, given):
    run = run_mimo(folder, given, gpus=6, options="--dry-run").run
    assert run.exit_code == 0, run.output
    said = " ".join(run.output.replace("#", " ").split())
    return yaml.safe_load(run.output[run.output.index("#") :])["megatron"], said


@pytest.mark.chaos
def test_the_dry_run_says_why_it_cannot_shrink(tmp_path):
    megatron, said = dry_run(tmp_path, "tensor=2 replicas=2")
    modules = [(it["name"], it["first"], it["replicas"]) for it in megatron["modules"]]
    assert modules == [("language", 0, 2), ("images", 4, 2)]
    assert (
        "saves and waits" in said
        and "divides each microbatch" in megatron["why_not"]["fewer_replicas"]
    )
    assert megatron["why_not"]["guests"]


@pytest.mark.chaos
def test_a_recipe_that_bridge_cannot_resume_is_only_restarted(tmp_path):
    megatron, _ = dry_run(tmp_path, "replicas=2 resumes=False")
    assert "train_state" in megatron["why_not"]["hooks"]

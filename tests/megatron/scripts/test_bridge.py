"""Recipes of Megatron Bridge run on Bridge's own loop, and survive as Megatron-LM's scripts do."""

import signal
from functools import partial

import pytest
import torch
import yaml

from everstep.trainer.launch.exit_codes import ExitCode
from tests.gpu.stock_megatron.bridge import with_bridge
from tests.gpu.stock_megatron.oracle import run_stock
from tests.gpu.stock_megatron.results import bit_differences
from tests.megatron.support.bridge_jobs import (
    EXACT,
    RECIPE,
    STOCK,
    check_on_fewer_replicas,
    run_recipe,
)
from tests.megatron.support.disturbances import lose_memory_with_workers, signal_the_job
from tests.megatron.support.jobs import check_in_place, check_same_bits, kill
from tests.megatron.support.kernels import NO_CHECKS, launched, pin_before_first_copy
from tests.megatron.support.updates import run_with, update


def test_a_recipe_ends_on_the_bits_of_its_stock_run(stock, tmp_path, monkeypatch):
    """The failure comes between a save and an evaluation."""
    reference = stock(ranks=2, **STOCK)
    monkeypatch.setenv("WITH_FAULT_TOLERANCE", "1")
    job = run_recipe(tmp_path, gpus=3, spares=1, faults=[kill(3, "backward", 1)])
    check_in_place(job, reference, kept=[1])
    assert job.run.summary["loop"] == "megatron"
    for name in "ft", "inprocess_restart":
        assert f"config.{name}: Switched off" in job.run.output
    assert job.entries("plan")[-1]["state_source"] == "peers"
    assert [each["step"] for each in job.entries("checkpoint")] == [2, 5]
    assert [line["step"] for line in job.run.steps if line.get("valid_loss")] == [4]
    rates = [step.next_learning_rate for step in reference.steps.values()]
    assert [line["learning_rate"] for line in job.run.steps] == rates
    assert sum(line["flops"] for line in job.run.steps) == reference.ranks[0].flops
    ours, theirs = (
        torch.load(run.folder / "saved/latest_train_state.pt") for run in (job, reference)
    )
    assert ours == theirs


@pytest.mark.chaos
def test_an_undisturbed_recipe_launches_what_stock_bridge_does(stock, tmp_path):
    job = run_recipe(tmp_path, patches=[pin_before_first_copy], settings=[NO_CHECKS], traces=True)
    reference = stock(ranks=2, traces=True, **STOCK)
    check_same_bits(job, reference)
    for ours, theirs in zip(job.ranks.ranks, reference.ranks, strict=True):
        # Before the saves of the other two, everstep checks that the weights are finite.
        for step in 1, 2, 4, 5:
            with_everstep, _ = launched(ours.traces[step] + ours.between[step])
            without, _ = launched(theirs.traces[step] + theirs.between[step])
            assert with_everstep == without


@pytest.mark.chaos
@pytest.mark.parametrize(
    "more",
    [
        "train.iterations_to_skip=[5]",
        "dataset.dataloader_type='cyclic' model.calculate_per_token_loss=True",
        "dataset.dataloader_type='cyclic' dataset.data_sharding=False",
    ],
)
def test_without_a_spare_it_has_the_same_samples_on_fewer_replicas(stock, tmp_path, more):
    given = EXACT, "train.global_batch_size=9", more
    job = run_recipe(tmp_path, *given, gpus=3, faults=[kill(2, "backward", 1)])
    check_on_fewer_replicas(job, stock(*given, ranks=3, **STOCK))
    # Neither the padding of a step nor the lost GPU changes what the rates are computed from.
    assert len({(line["flops"], line["gpus"]) for line in job.run.steps}) == 1


@pytest.mark.chaos
def test_it_recovers_from_bridges_checkpoint_when_the_snapshots_are_lost(stock, tmp_path):
    given = "checkpoint.load=None model.pipeline_model_parallel_size=2 model.pipeline_dtype=None"
    job = run_recipe(
        tmp_path,
        given,
        gpus=1,
        nodes=2,
        faults=[kill(4, "backward", stage=1, heal_at_step=0)],
        patches=[partial(lose_memory_with_workers, 0, 1)],
    )
    check_same_bits(job, stock(given, ranks=2, **STOCK))
    assert job.entries("plan")[-1]["state_source"] == "checkpoint"


@pytest.mark.chaos
def test_it_exits_is_stopped_and_moves_out(stock, tmp_path):
    given = "train.train_iters=9 checkpoint.save_interval=100 logger.tensorboard_dir='curves'"
    first = run_recipe(tmp_path, given, "train.exit_interval=2")
    assert (first.run.exit_code, len(first.run.steps)) == (ExitCode.SAVED, 2), first.run.output
    second = run_recipe(tmp_path, given, patches=[partial(signal_the_job, 4, signal.SIGUSR1)])
    assert (second.run.exit_code, len(second.run.steps)) == (ExitCode.SAVED, 6), second.run.output
    rest = run_stock(tmp_path, given, ranks=2, **STOCK)
    assert list(rest.steps) == [7, 8, 9]
    assert not bit_differences(rest, stock(given, ranks=2, **STOCK), from_step=7)


@pytest.mark.chaos
def test_an_update_changes_its_learning_rate(tmp_path):
    given = "train.train_iters=12 validation.eval_iters=0 scheduler.lr_decay_style='constant'"
    lower = partial(update, tmp_path, "-- optimizer.lr=0.002")
    with with_bridge():
        job, said = run_with(lower, tmp_path, given, script=RECIPE, gpus=1)
    assert said.exit_code == 0 and "optimizer.lr" in said.output, said.output
    first = job.entries("plan")[-1]["resume_step"]
    rates = [line["learning_rate"] for line in job.run.steps]
    assert rates[1:] == [0.01] * (first - 1) + [0.002] * (12 - first)


@pytest.mark.chaos
def test_the_dry_run_reads_the_configuration(tmp_path):
    given = "model.tensor_model_parallel_size=2 checkpoint.save_optim=False"
    run = run_recipe(tmp_path, given, gpus=4, options="--dry-run").run
    assert run.exit_code == 0, run.output
    job = yaml.safe_load(run.output[run.output.index("#") :])
    assert job["script"]["path"] == str(RECIPE)
    assert (job["parallel"]["tensor"], job["parallel"]["replicas"]) == (2, 2)
    assert (job["train"]["steps"], job["train"]["dtype"]) == (6, "bfloat16")
    assert job["checkpoint"]["location"] == str(tmp_path / "saved")
    assert job["megatron"]["guests"]["degrees"] == [1, 2]
    assert "checkpoint.save_optim: Switched on" in run.output


OLDER_BRIDGE = f"""
import runpy
from megatron.bridge.training import config, setup

del setup._should_load_checkpoint, config.DistributedInitConfig.eval_context_parallel_size
config.DistributedInitConfig.__init__ = lambda self: None
runpy.run_path("{RECIPE}", run_name="__main__")
"""


@pytest.mark.chaos
def test_an_older_bridge_gets_restarts_and_is_told_the_version_that_it_needs(tmp_path):
    (script := tmp_path / "train.py").write_text(OLDER_BRIDGE)
    run = run_recipe(tmp_path, "checkpoint.load=None", script=script, options="--dry-run").run
    assert run.exit_code == 0 and "Traceback" not in run.output, run.output
    megatron = yaml.safe_load(run.output[run.output.index("#") :])["megatron"]
    assert "use Megatron Bridge 0.7 or 0.8" in megatron["why_not"]["hooks"]
    # These keep a restart from overwriting the run's checkpoints.
    assert megatron["plain_save"] == str(tmp_path / "saved")
    assert not megatron.get("resumes_by_itself")

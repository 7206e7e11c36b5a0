"""A spike is replayed inside its step. A policy decides about those of the data."""

import math
from functools import partial

import pytest

from everstep.elastic.checkpoint.megatron_tracker import iterations
from tests.gpu.stock_megatron.jobs import TUNED
from tests.megatron.support import PROGRAMS
from tests.megatron.support.bridge_jobs import run_recipe
from tests.megatron.support.jobs import check_same_bits, run_job
from tests.megatron.support.reruns import SAVES, anomalies, saved_iteration, wrong
from tests.megatron.support.spikes import AFTER_TEN_STEPS, FLAGS, SPIKY

NO_CHECKS = "--rerun-mode disabled --no-check-for-nan-in-loss-and-grad"


def with_policy(policy):
    return *AFTER_TEN_STEPS, f"rerun.on_correct_result={policy}"


def scale_outputs(factors):
    """A patch: all GPUs scale the model's output in some steps, which mimics bad batches."""
    from everstep.trainer.features.hangs.faults import RankFaults

    def output_factor(self, step):
        is_last = self._assignment.place.stage == self._assignment.plan.stages - 1
        return factors.get(step, 1.0) if is_last else 1.0

    RankFaults.is_idle, RankFaults.output_factor = False, output_factor


def test_a_huge_spike_of_the_data_is_replayed_and_kept_without_a_restart(
    stock, tmp_path, monkeypatch
):
    """Its iteration evaluates and saves. The next spike comes before that replay is paid for."""
    monkeypatch.setenv("SPIKES", spikes := "12:1e5 14:1e5")
    flags = *FLAGS, "--num-layers 1 --eval-iters 1 --eval-interval 12"
    saves = SAVES, "--save-interval 12"
    job = run_job(tmp_path, *flags, *saves, script=SPIKY, settings=AFTER_TEN_STEPS)

    check_same_bits(job, stock(*flags, ranks=2, script=SPIKY, environment={"SPIKES": spikes}))
    assert len(job.processes) == 1, job.run.output
    assert anomalies(job) == [
        (11, "correct", "continue", None),
        (13, "undecided", "continue", None),
    ]
    assert sorted(iterations(tmp_path / "saved")) == [12, 14]
    assert job.run.output.count("validation loss at iteration 12 ") == 1


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("checks", "restarts", "enabled"),
    [(NO_CHECKS, 0, True), (NO_CHECKS, 2, True), ("--rerun-mode disabled", 0, False)],
    ids=["no checks", "restarts", "reruns off"],
)
def test_a_nan_of_the_data_that_megatron_does_not_rerun_ends_the_job_like_an_error(
    tmp_path, monkeypatch, checks, restarts, enabled
):
    monkeypatch.setenv("SPIKES", "4:nan")
    flags, settings = (*FLAGS, SAVES, "--num-layers 1", checks), [f"rerun.enabled={enabled}"]
    options = f"--max-restarts {restarts}"
    job = run_job(tmp_path, *flags, gpus=1, script=SPIKY, settings=settings, options=options)

    assert (job.run.exit_code, saved_iteration(job)) == (3, 3), job.run.output
    assert bool(anomalies(job)) == enabled
    assert not restarts or len(job.entries("attempt_failed")) == restarts + 1


def test_a_nan_is_redone_but_a_finite_spike_that_the_replays_lack_is_trained_on(stock, tmp_path):
    """The script amplifies the gradients of iteration 12, and its fork of Megatron draws noise."""
    flags, script = (*FLAGS, TUNED, "--num-layers 1"), PROGRAMS / "pretrain_noisy_fork.py"
    job = run_job(tmp_path, *flags, faults=[wrong(3, 1)], script=script, settings=AFTER_TEN_STEPS)

    assert anomalies(job) == [
        (3, "transient", "redo", "node0/1"),
        (11, "undecided", "continue", None),
    ], job.run.output
    assert "two replays had a lower result" in job.entries("anomaly")[1]["reason"]
    assert len(job.processes) == 1 and not job.entries("failure")
    check_same_bits(job, stock(*flags, ranks=2, script=script))


@pytest.mark.chaos
def test_a_spike_right_after_a_requeue_is_reported_and_a_float16_overflow_is_not(tmp_path):
    layout = "--fp16 --initial-loss-scale 16 --pipeline-model-parallel-size 2"
    flags = *FLAGS, SAVES, layout, "--train-iters 24 --exit-interval 20"
    patches = [partial(scale_outputs, {15: math.inf, 20: 30.0, 21: 30.0})]
    for _ in range(2):
        job = run_job(tmp_path, *flags, settings=with_policy("continue"), patches=patches)

    assert job.run.steps[15]["grad_norm"] is None
    assert anomalies(job) == [(20, "undecided", "continue", None)], job.run.output
    assert [line.get("spike_since") for line in job.run.steps[19:23]] == [None, 20, 20, None]


@pytest.mark.chaos
def test_bad_batches_are_skipped_even_with_megatrons_reruns_disabled(stock, tmp_path):
    flags = *FLAGS, "--rerun-mode disabled"
    patches = [partial(scale_outputs, {10: math.nan, 11: 30.0})]
    job = run_job(tmp_path, *flags, settings=with_policy("skip_batch"), patches=patches)

    assert anomalies(job) == [
        (10, "undecided", "redo", None),
        (10, "correct", "skip", None),
        # A plan's first step is not replayed.
        (11, "undecided", "skip", None),
    ], job.run.output
    check_same_bits(job, stock(*flags, "--iterations-to-skip 11 12", ranks=2))


@pytest.mark.chaos
def test_a_spike_in_a_step_that_saves_never_reaches_a_checkpoint(tmp_path):
    flags, patches = (*FLAGS, SAVES, "--save-interval 12"), [partial(scale_outputs, {11: 30.0})]
    job = run_job(tmp_path, *flags, settings=with_policy("halt"), patches=patches)

    assert anomalies(job) == [(11, "correct", "halt", None)], job.run.output
    assert job.run.summary["outcome"] == "failed_on_result_validation", job.run.output
    assert saved_iteration(job) == 11
    assert not (tmp_path / "saved/iter_0000012").exists()


@pytest.mark.chaos
def test_a_recipe_of_bridge_rolls_back_a_lasting_spike(tmp_path):
    patches = [partial(scale_outputs, dict.fromkeys((10, 11, 12), 30.0))]
    job = run_recipe(
        tmp_path, "train.train_iters=15", settings=with_policy("rollback"), patches=patches
    )

    assert anomalies(job) == [
        (10, "correct", "continue", None),
        (12, "correct", "rollback", None),
    ], job.run.output
    assert [line["step"] for line in job.run.steps if line["step"] >= 10] == [13, 14]

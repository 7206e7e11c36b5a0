"""Every job finds out where a huge spike comes from. A policy decides about those of the data."""

import math
from functools import partial

import pytest

from everstep.elastic.checkpoint.megatron_tracker import iterations
from tests.megatron.support.bridge_jobs import run_recipe
from tests.megatron.support.jobs import check_same_bits, kill, run_job
from tests.megatron.support.reruns import SAVES, anomalies, saved_iteration
from tests.megatron.support.spikes import AFTER_TEN_STEPS, FLAGS, SPIKY

NO_CHECKS = "--rerun-mode disabled --no-check-for-nan-in-loss-and-grad"


def with_policy(policy):
    return *AFTER_TEN_STEPS, f"rerun.on_correct_result={policy}"


def spike(step, replica, **args):
    return kill(step, "forward", replica, kind="spike", args={"factor": 30, **args})


def scale_outputs(factors):
    """A patch: all GPUs scale the model's output in some steps, which mimics bad batches."""
    from everstep.trainer.megatron_loop.watch.faults import RankFaults

    def output_factor(self, step):
        is_last = self._assignment.place.stage == self._assignment.plan.stages - 1
        return factors.get(step, 1.0) if is_last else 1.0

    RankFaults.is_idle, RankFaults.output_factor = False, output_factor


def test_by_default_a_huge_spike_of_the_data_is_rerun_once_and_ends_on_torchruns_bits(
    stock, tmp_path, monkeypatch
):
    """One replica explains it, so the other tries it alone. Its iteration evaluates and saves."""
    monkeypatch.setenv("SPIKES", spikes := "12:1e5 14:1e5")
    flags = *FLAGS, "--num-layers 1 --eval-iters 1 --eval-interval 12"
    settings = *AFTER_TEN_STEPS, "health.max_recoveries=1"
    job = run_job(tmp_path, *flags, SAVES, "--save-interval 12", script=SPIKY, settings=settings)

    check_same_bits(job, stock(*flags, ranks=2, script=SPIKY, environment={"SPIKES": spikes}))
    assert [len(ranks) for ranks in job.processes] == [2, 2, 1, 2], job.run.output
    assert [each[:3] for each in anomalies(job)[-2:]] == [
        (11, "correct", "continue"),
        (13, "undecided", "continue"),
    ]
    assert sorted(iterations(tmp_path / "saved")) == [12, 14]
    assert job.run.output.count("validation loss at iteration 12 ") == 1
    for event in ("failure", "attempt_failed", "in_place_failed"):
        assert not job.entries(event)


@pytest.mark.chaos
def test_a_spike_shortly_before_the_time_limit_is_only_reported(tmp_path, monkeypatch):
    monkeypatch.setenv("SPIKES", "12:1e5")
    flags = *FLAGS, SAVES, "--num-layers 1 --exit-duration-in-mins 60"
    options = {"settings": AFTER_TEN_STEPS, "patches": [leave_no_time]}
    job = run_job(tmp_path, *flags, script=SPIKY, **options)

    assert anomalies(job) == [(11, "undecided", "continue", None)], job.run.output
    assert "--exit-duration-in-mins is nearly over" in job.run.output
    assert saved_iteration(job) == 14


@pytest.mark.chaos
def test_the_control_of_a_rerun_repeats_no_evaluation(tmp_path):
    flags = *FLAGS, "--num-layers 1 --eval-iters 1 --eval-interval 11"
    faults = [spike(11, 0, factor=1e6)]
    job = run_job(tmp_path, *flags, gpus=1, faults=faults, settings=AFTER_TEN_STEPS)

    assert anomalies(job)[0][:3] == (11, "undecided", "redo"), job.run.output
    assert job.run.output.count("validation loss at iteration 11 ") == 1


def leave_no_time():
    """A patch: a rerun would take longer than the job may run."""
    from everstep.trainer.megatron_loop.reruns import vetoes

    vetoes.USUAL_STARTS = 10**6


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


@pytest.mark.chaos
def test_spikes_from_a_gpu_leave_no_trace_in_the_training(stock, tmp_path):
    faults = [spike(10, 0), spike(12, 1, persistent=True)]
    settings = *with_policy("continue"), "megatron.max_snapshot_overhead=null"
    job = run_job(tmp_path, *FLAGS, gpus=3, spares=1, faults=faults, settings=settings)

    assert anomalies(job) == [
        (10, "undecided", "redo", None),
        (10, "transient", "continue", "node0/0"),
        (12, "undecided", "redo", None),
        # By now the GPU also fails the step before, which is the rerun's control.
        (11, "undecided", "redo", None),
        (11, "undecided", "redo", "node0/1"),
        (11, "persistent", "fence", "node0/1"),
    ], job.run.output
    check_same_bits(job, stock(*FLAGS, ranks=2))


def spike_in_plans(steps):
    """A patch: each of these generations has a spike in one step, as on an unreliable GPU."""
    from everstep.trainer.megatron_loop.watch.faults import RankFaults

    def output_factor(self, step):
        return 1e6 if steps.get(self._assignment.plan.generation) == step else 1.0

    RankFaults.is_idle, RankFaults.output_factor = False, output_factor


@pytest.mark.chaos
def test_a_spike_on_the_way_from_the_snapshot_to_a_rerun_is_not_trained_on(tmp_path):
    patches, settings = [partial(spike_in_plans, {1: 29, 2: 25})], with_policy("continue")
    job = run_job(tmp_path, *FLAGS, "--train-iters 32", gpus=1, settings=settings, patches=patches)

    assert [each[:3] for each in anomalies(job)] == [
        (29, "undecided", "redo"),
        (25, "undecided", "redo"),
        (25, "transient", "continue"),
    ], job.run.output
    assert [line.get("spike_since") for line in job.run.steps] == [None] * 32


@pytest.mark.chaos
def test_a_spike_right_after_a_requeue_is_rerun_and_a_float16_overflow_is_not(tmp_path):
    layout = "--fp16 --initial-loss-scale 16 --pipeline-model-parallel-size 2"
    flags = *FLAGS, SAVES, layout, "--train-iters 24 --exit-interval 20"
    patches = [partial(scale_outputs, {15: math.inf, 20: 30.0, 21: 30.0})]
    for _ in range(2):
        job = run_job(tmp_path, *flags, settings=with_policy("continue"), patches=patches)

    assert job.run.steps[15]["grad_norm"] is None
    found = [(step, action) for step, _, action, _ in anomalies(job)]
    assert ({*found[:-1]}, found[-1]) == ({(20, "redo")}, (20, "continue")), job.run.output
    assert [line.get("spike_since") for line in job.run.steps[19:23]] == [None, 20, 20, None]


@pytest.mark.chaos
def test_bad_batches_are_skipped_even_with_megatrons_reruns_disabled(stock, tmp_path):
    flags = *FLAGS, "--rerun-mode disabled"
    patches = [partial(scale_outputs, {10: math.nan, 11: 30.0})]
    job = run_job(tmp_path, *flags, settings=with_policy("skip_batch"), patches=patches)

    assert anomalies(job) == [
        (10, "undecided", "redo", None),
        (10, "correct", "skip", None),
        (11, "undecided", "redo", None),
        (11, "correct", "skip", None),
    ], job.run.output
    check_same_bits(job, stock(*flags, "--iterations-to-skip 11 12", ranks=2))


@pytest.mark.chaos
def test_a_spike_in_a_step_that_saves_never_reaches_a_checkpoint(tmp_path):
    flags, patches = (*FLAGS, SAVES, "--save-interval 12"), [partial(scale_outputs, {11: 30.0})]
    job = run_job(tmp_path, *flags, settings=with_policy("halt"), patches=patches)

    assert anomalies(job) == [(11, "undecided", "redo", None), (11, "correct", "halt", None)]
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
        (10, "undecided", "redo", None),
        (10, "correct", "continue", None),
        (12, "correct", "rollback", None),
    ], job.run.output
    assert [line["step"] for line in job.run.steps if line["step"] >= 10] == [13, 14]

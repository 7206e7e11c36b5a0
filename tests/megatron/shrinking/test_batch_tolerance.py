"""With train.batch_tolerance, a job trains as stock Megatron would with the same batch sizes."""

import re
from functools import partial
from itertools import accumulate, groupby

import pytest

from tests.gpu.stock_megatron.oracle import run_stock
from tests.megatron.support import guests
from tests.megatron.support.batches import (
    OPTIONS,
    TOLERANCE,
    forget_abandoned_samples,
    trained_on,
)
from tests.megatron.support.bridge_jobs import EXACT, STOCK, run_recipe
from tests.megatron.support.disturbances import wait_for_growth
from tests.megatron.support.flags import EXPERTS, SHARDED
from tests.megatron.support.installation import installed
from tests.megatron.support.jobs import kill, run_job
from tests.megatron.support.numbered import logged
from tests.megatron.support.reruns import anomalies, wrong
from tests.megatron.support.updates import run_with, update

UNSIZED = re.sub(r"--(train-iters|lr-warmup-iters|global-batch-size) \d+", "", guests.FLAGS)
FLAGS = f"{UNSIZED} {SHARDED} --lr-warmup-samples 20 --samples 400"
SAVES = "--save saved --load saved --save-interval 100"


def sizes(job):
    return [line["samples"] for line in job.run.steps]


def stretches(job):
    """The batch size and the last iteration of each series of equal batches."""
    for size, lines in groupby(job.run.steps, lambda line: line["samples"]):
        yield size, [*lines][-1]["step"] + 1


def check_steps(job, runs):
    steps = {number: step for run in runs for number, step in run.steps.items()}.values()
    for line, step in zip(job.run.steps, steps, strict=True):
        assert line["loss"] == pytest.approx(step.losses["lm loss"], abs=1e-5), line
        assert line["grad_norm"] == pytest.approx(step.grad_norm, rel=1e-4), line
        assert line["learning_rate"] == step.next_learning_rate, line
        assert line["tokens"] == 16 * line["samples"]
    assert sum(line["flops"] for line in job.run.steps) == pytest.approx(runs[-1].ranks[0].flops)
    assert [line["first_sample"] for line in job.run.steps] == [0, *accumulate(sizes(job))][:-1]
    assert {it["outcome"] for it in job.entries("recovery_checked")} <= {"verified", "postponed"}
    assert not job.entries("script_error")
    assert {*map(int, re.findall(r"global batch size: +(\d+) \|", job.run.output))} == {*sizes(job)}


def check_like_stock(job, *flags, **options):
    """Megatron never lets a batch shrink, so one replica resumes with each of the job's sizes.

    Returns what Megatron has logged.
    """
    runs, log = [], {}
    # Megatron derives its iterations from the samples and the batch size.
    total = int(re.search(r"--train-samples (\d+)", " ".join(flags))[1])
    flags = *flags, f"--lr-decay-samples {total} --train-samples {2 * total}"
    for size, last in stretches(job):
        more = f"{SAVES} --global-batch-size {size} --exit-interval {last}"
        runs.append(run_stock(job.folder / "stock", *flags, more, **OPTIONS, **options))
        log |= logged(runs[-1])
    check_steps(job, runs)
    return log


def test_steps_catch_up_so_that_a_run_ends_on_its_last_sample_and_learning_rate(tmp_path):
    """The last step has no successor that could catch up, and the data has no sample to spare."""
    flags = FLAGS, "--train-samples 45 --global-batch-size 9 --samples 45 --eval-iters 0"
    faults = [kill(2, "backward", 1)]
    job = run_job(tmp_path, *flags, gpus=3, settings=TOLERANCE, faults=faults, **OPTIONS)
    assert sizes(job) == [9, 9, 8, 10, 9], job.run.output
    assert job.run.steps[-1]["learning_rate"] == 0
    check_like_stock(job, *flags)


@pytest.mark.chaos
def test_a_job_shrinks_grows_and_moves_to_torchrun_with_each_sample_once(tmp_path):
    """3 replicas have 3 microbatches each, and 2 run 4 and 5 in turn."""
    flags = FLAGS, EXPERTS, "--micro-batch-size 2 --train-samples 216 --global-batch-size 18", SAVES
    job = run_job(
        tmp_path,
        *flags,
        "--exit-interval 10",
        gpus=3,
        settings=TOLERANCE,
        faults=[kill(2, "backward", 1, heal_at_step=3)],
        patches=[partial(wait_for_growth, 7), forget_abandoned_samples],
        **OPTIONS,
    )
    assert job.run.summary["outcome"] == "saved", job.run.output
    assert (sizes(job)[:6], sizes(job)[-1]) == ([18, 18, 16, 20, 16, 20], 18)
    assert sum(sizes(job)) in (178, 180)
    log = check_like_stock(job, *flags)
    smaller = sizes(job).index(20) + 1
    line = re.findall(rf"iteration +{smaller}/.*", job.run.output)[-1]
    for name in "load_balancing_loss", "z_loss":
        value = float(re.search(rf"\| {name}: (\S+)", line)[1])
        assert value == pytest.approx(log[f"iteration {smaller}/", name], abs=1e-5)

    assert list(run_stock(tmp_path, *flags, ranks=3, **OPTIONS).steps) == [11, 12]
    read = [number for _, step in sorted(trained_on(job).items()) for number in sorted(step)]
    assert read == list(range(sum(sizes(job)) + 2 * 18))


@pytest.mark.parametrize("loss", ["--mean-loss", "--calculate-per-token-loss"])
@pytest.mark.chaos
def test_a_guest_takes_its_share_of_smaller_and_larger_batches(tmp_path, loss):
    flags = FLAGS, loss, "--tensor-model-parallel-size 2 --train-samples 90 --global-batch-size 18"
    faults = [kill(2, "backward", 1)]
    job = guests.run_with_guests(tmp_path, *flags, gpus=6, settings=TOLERANCE, faults=faults)
    assert guests.degrees(job) == [[2, 2, 2], [2, 1, 2]], job.run.output
    assert sizes(job) == [18, 18, 17, 19, 18]
    check_like_stock(job, *flags, ranks=2, checkout=installed())


@pytest.mark.chaos
def test_deferring_begins_after_a_ramp_and_survives_a_failure_there(tmp_path):
    """The last ranks must not take the first smaller batch for a step of the ramp, and exit."""
    flags = UNSIZED, "--train-iters 8 --samples 400 --num-workers 1"
    ramp = "--step-batch-size-schedule 0:3,144:9"
    run = partial(run_job, tmp_path, *flags, ramp, SAVES, gpus=3, settings=TOLERANCE, **OPTIONS)
    # Faults that have fired are remembered by their place in the list.
    faults = [kill(1, "backward", 1), kill(3, "backward", 1), kill(4, "backward", heal_at_step=0)]
    first = run(faults=faults)
    assert (first.run.summary["outcome"], sizes(first)) == ("saved", [3, 3, 3]), first.run.output
    job = run(faults=faults)
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert sizes(job) == [3, 3, 3, 8, 10, 8, 10, 9]


@pytest.mark.chaos
def test_a_rerun_on_all_replicas_keeps_the_smaller_batch_of_its_first_attempt(tmp_path):
    flags = FLAGS, "--train-samples 81 --global-batch-size 9"
    job = run_job(
        tmp_path,
        *flags,
        gpus=3,
        # Without replays, the NaN takes a recovery, in which the job grows.
        settings=[*TOLERANCE, "rerun.enabled=false"],
        faults=[kill(2, "backward", 1, heal_at_step=3), wrong(6)],
        patches=[partial(wait_for_growth, 6)],
        **OPTIONS,
    )
    assert [each[:3] for each in anomalies(job)] == [(6, "transient", "redo")], job.run.output
    assert (guests.degrees(job)[-1], job.entries("plan")[-1]["resume_step"]) == ([1, 1, 1], 6)
    assert sizes(job) == [9, 9, 8, 10, 8, 10, 8, 9, 9]
    check_like_stock(job, *flags)


@pytest.mark.chaos
def test_an_update_gives_a_shrunk_job_a_tolerance(tmp_path):
    flags = guests.FLAGS, "--train-iters 12 --global-batch-size 9 --lr-warmup-iters 0"
    allow = partial(update, tmp_path, f"--keep-code --set {TOLERANCE[0]}")
    job, said = run_with(allow, tmp_path, *flags, gpus=3, faults=[kill(0, "backward", 1)])
    assert said.exit_code == 0, said.output
    assert ({*sizes(job)}, sum(sizes(job))) == ({8, 9, 10}, 108)
    # The decay follows the samples with --train-iters too.
    rates = [0.01 * (1 - consumed / 108) for consumed in accumulate(sizes(job))]
    assert [line["learning_rate"] for line in job.run.steps] == pytest.approx(rates)


@pytest.mark.chaos
def test_a_bridge_recipe_defers_and_catches_up(tmp_path):
    given = f"""{EXACT} train.train_iters=None train.train_samples=36 scheduler.lr_warmup_iters=0
    scheduler.lr_warmup_samples=20 train.global_batch_size=9"""
    job = run_recipe(tmp_path, given, gpus=3, settings=TOLERANCE, faults=[kill(2, "backward", 1)])
    assert sizes(job) == [9, 9, 8, 10], job.run.output
    # Bridge derives its iterations from the samples and the batch size, but the decay is given.
    more = """scheduler.lr_decay_samples=36 scheduler.override_opt_param_scheduler=True
    checkpoint.save_interval=1"""
    runs = (
        f"train.global_batch_size={n} train.train_samples={n * last}" for n, last in stretches(job)
    )
    check_steps(job, [run_stock(tmp_path / "stock", given, more, each, **STOCK) for each in runs])


@pytest.mark.chaos
def test_the_dry_run_warns_of_a_tolerance_that_the_flags_rule_out(tmp_path):
    flags = guests.FLAGS, "--dataloader-type cyclic"
    run = run_job(tmp_path, *flags, settings=TOLERANCE, options="--dry-run", **OPTIONS).run
    assert "batch_tolerance has no effect, because --dataloader-type cyclic" in run.output

"""A save that fails or stalls costs only that save."""

import time
from functools import partial
from pathlib import Path

import pytest

from everstep.elastic.checkpoint.megatron_tracker import latest_iteration
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED
from tests.megatron.support.bridge_jobs import STOCK, run_recipe
from tests.megatron.support.jobs import check_same_bits, run_job
from tests.megatron.support.saves import NO_EARLY_RETRY, check_saves, fail_writes, iterations

FLAGS = SMALL, TUNED, LOCAL_LAYERS


def test_training_continues_in_place_whichever_file_fails_on_one_rank(stock, tmp_path):
    failures = [
        (0, "iter_0+1$"),
        (1, "iter_0+2/.*distcp"),
        (0, "iter_0+3/metadata.json"),
        (0, "saved/latest_"),
        (0, r"iter_0+6/\.metadata"),
    ]
    job = run_job(
        tmp_path,
        *FLAGS,
        "--save saved --save-interval 1 --ckpt-assume-constant-structure --log-progress",
        settings=NO_EARLY_RETRY,
        patches=[partial(fail_writes, *failures)],
    )
    check_saves(job, failed=[1, 2, 3, 4, 6], saved=[5, 6], untracked=[4])
    assert all("No space left" in each["reason"] for each in job.entries("checkpoint_given_up"))
    assert "Iteration 6 must be saved before the ranks exit" in job.run.output
    check_same_bits(job, stock(*FLAGS, ranks=2))


@pytest.mark.chaos
def test_a_failed_save_is_made_up_for_before_the_next_interval(tmp_path):
    job = run_job(
        tmp_path,
        *FLAGS,
        "--train-iters 60 --eval-interval 100 --save saved --save-interval 30",
        gpus=1,
        settings=["checkpoint.timeout_seconds=20"],
        patches=[partial(fail_writes, (0, "distcp"))],
    )
    retried = iterations(job, "checkpoint")[0]
    assert 30 < retried < 60
    check_saves(job, failed=[30], saved=[retried, 60])


@pytest.mark.chaos
@pytest.mark.parametrize(("flags", "last"), [("", 6), ("--exit-interval 3", 3)])
def test_the_save_before_an_exit_is_retried(tmp_path, flags, last):
    patches = [partial(fail_writes, (0, "distcp"), times=2)]
    job = run_job(
        tmp_path, *FLAGS, "--save saved --save-interval 9", flags, gpus=1, patches=patches
    )
    check_saves(job, failed=[last, last], saved=[last])


@pytest.mark.chaos
@pytest.mark.parametrize("is_bridge", [False, True])
def test_the_next_start_saves_a_last_step_that_could_not_be_saved(tmp_path, is_bridge):
    run = partial(run_job, tmp_path, *FLAGS, "--save saved --load saved --save-interval 6", gpus=1)
    if is_bridge:
        run = partial(run_recipe, tmp_path, gpus=1)
    patches = [partial(fail_writes, (0, "distcp"), times=100)]
    job = run(settings=["checkpoint.timeout_seconds=5"], patches=patches)
    assert "Iteration 6 could not be saved within 5" in job.run.output
    assert iterations(job, "snapshot_written") == [6] and not job.entries("checkpoint")

    job = run()
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert latest_iteration(tmp_path / "saved") == 6
    assert job.entries("plan")[-1]["snapshot"] == 5


@pytest.mark.chaos
def test_a_recipe_of_bridge_survives_failed_saves(stock, tmp_path):
    patches = [partial(fail_writes, (0, "saved/latest_"), (1, "iter_0+6/.*distcp"))]
    job = run_recipe(tmp_path, settings=NO_EARLY_RETRY, patches=patches)
    check_saves(job, failed=[3, 6], saved=[6], untracked=[3])
    check_same_bits(job, stock(ranks=2, **STOCK))


def delay_outside_steps(seconds):
    """A patch: rank 1 takes so long for the logging of iteration 5, and again for its save."""
    from everstep.trainer.hooks.names import Name
    from everstep.trainer.hooks.wrapping import around
    from everstep.trainer.rank import rank

    run_script = rank._run_script

    def delayed(call):
        if call.arguments["iteration"] == 5:
            time.sleep(seconds)
            with Path("delays").open("a") as file:
                file.write(".")
        return call()

    def run_slowly(assignment):
        for name in ("training_log", "maybe_save_dataloader_state") * assignment.rank:
            around(*Name.parse(name).place(), delayed)
        run_script(assignment)

    rank._run_script = run_slowly


@pytest.mark.chaos
def test_slow_logging_and_a_slow_save_are_not_hangs(tmp_path):
    job = run_job(
        tmp_path,
        *FLAGS,
        "--save saved --save-interval 5",
        settings=["health.progress_floor_seconds=8", "health.heartbeat_seconds=0.5"],
        patches=[partial(delay_outside_steps, 20)],
    )
    assert (tmp_path / "delays").read_text() == ".."
    assert not job.entries("hang")
    # The patch is unknown saving code, so the job also saves early.
    check_saves(job, failed=[], saved=[1, 5, 6])

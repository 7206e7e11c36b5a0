"""Jobs that resume from unreadable and damaged checkpoints."""

import errno
import os
import sys
import threading
from functools import partial
from pathlib import Path

import pytest

from everstep.elastic.checkpoint.megatron_tracker import TRACKER, iterations, latest_iteration
from everstep.elastic.checkpoint.skipped import SKIPPED
from everstep.trainer.launch.exit_codes import ExitCode
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED
from tests.megatron.support.bridge_jobs import run_recipe
from tests.megatron.support.jobs import check_same_bits, kill, run_job
from tests.megatron.support.reruns import drift_apart

FLAGS = (SMALL, TUNED, LOCAL_LAYERS, "--train-iters 9 --save saved --load saved --save-interval 2")


def fail_reads(rank, iteration, *, once):
    """A patch: one rank gets an I/O error when it opens the tensors of a checkpoint."""

    def audit(event, given):
        if event != "open" or not Path(str(given[0])).match(f"iter_{iteration:07}/*.distcp"):
            return
        if os.environ.get("RANK") == str(rank) and not (once and Path("failed").exists()):
            Path("failed").touch()
            raise OSError(errno.EIO, os.strerror(errno.EIO), str(given[0]))

    sys.addaudithook(audit)


def hang_in_snapshot_loads():
    """A patch: rank 1 never joins the broadcasts that share a snapshot among the replicas."""
    from everstep.trainer.features.snapshots.training_state import optimizer_state

    def broadcast(*args, plain=optimizer_state.broadcast):
        if os.environ["RANK"] == "1":
            threading.Event().wait()
        plain(*args)

    optimizer_state.broadcast = broadcast


def losses(job):
    return [line["loss"] for line in job.run.steps]


def test_a_damaged_checkpoint_is_moved_aside_and_an_unreadable_one_is_retried(tmp_path):
    saved = tmp_path / "saved"
    before = losses(run_job(tmp_path, *FLAGS, "--exit-interval 6"))
    os.truncate(max(saved.glob("iter_0000006/*.distcp")), 100)
    (saved / TRACKER).write_text("")
    flags = "--exit-interval 5 --save-retain-interval 4"
    job = run_job(tmp_path, *FLAGS, flags, patches=[partial(fail_reads, 1, 4, once=True)])
    assert [plan["resume_step"] for plan in job.entries("plan")] == [0, 6, 4, 4], job.run.output
    assert "cannot read the checkpoint" in job.run.output and SKIPPED in job.run.output
    assert losses(job) == before[:5]
    assert (iterations(saved / SKIPPED), latest_iteration(saved)) == ([6], 5)


@pytest.mark.chaos
def test_a_snapshot_whose_load_hangs_is_set_aside(stock, tmp_path):
    flags = SMALL, LOCAL_LAYERS, "--num-layers 1 --eval-iters 0 --train-iters 9"
    job = run_job(
        tmp_path,
        *flags,
        "--save saved --load saved --save-interval 5 --distributed-timeout-minutes 1",
        faults=[kill(8, "backward", heal_at_step=0)],
        patches=[hang_in_snapshot_loads],
        settings=["parallel.min_replicas=2", "health.progress_initial_seconds=45"],
    )
    check_same_bits(job, stock(*flags, ranks=2))
    assert "goes back to its checkpoint of iteration 5 and repeats" in job.run.output
    assert any((tmp_path / "saved" / SKIPPED).glob("snapshot-*/*.share"))


@pytest.mark.chaos
def test_a_rollback_moves_the_checkpoint_with_corrupt_weights_aside(tmp_path):
    flags = "--train-iters 8 --check-weight-hash-across-dp-replicas-interval 4"
    saves = "--save saved --save-interval 3"
    job = run_job(tmp_path, SMALL, LOCAL_LAYERS, flags, saves, patches=[drift_apart])
    assert job.run.exit_code == 0, job.run.output
    assert iterations(tmp_path / "saved" / SKIPPED) == [6]


@pytest.mark.chaos
def test_ckpt_step_moves_newer_checkpoints_only_to_train_and_keeps_its_own(tmp_path):
    saved = tmp_path / "saved"

    def run(name, flags):
        job = run_job(tmp_path / name, *FLAGS, f"--save {saved} --load {saved}", flags, gpus=1)
        assert job.run.summary["outcome"] in ("saved", "completed"), job.run.output
        return iterations(saved), latest_iteration(saved), iterations(saved / SKIPPED)

    assert run("first", "--exit-interval 4") == ([2, 4], 4, [])
    assert run("evaluation", "--ckpt-step 2 --skip-train --eval-iters 0") == ([2, 4], 4, [])
    flags = "--ckpt-step 2 --exit-interval 6 --save-retain-interval 8"
    assert run("rollback", flags) == ([2, 6], 6, [4])


@pytest.mark.chaos
def test_a_load_that_keeps_failing_halts_the_job_and_loses_nothing(tmp_path):
    run, saved = partial(run_job, tmp_path, *FLAGS, gpus=1), tmp_path / "saved"
    before = losses(run("--exit-interval 4"))
    patches = [partial(fail_reads, 0, 4, once=False)]
    job = run(patches=patches, settings=["checkpoint.timeout_seconds=1"])
    assert job.run.exit_code == ExitCode.HALTED and "the job has tried for" in job.run.output
    job = run("--num-layers 6")
    assert job.run.exit_code == ExitCode.HALTED and job.entries("script_error"), job.run.output
    assert (losses(job), iterations(saved), latest_iteration(saved)) == (before, [2, 4], 4)

    back = run_job(
        tmp_path / "new", *FLAGS, f"--load {saved} --ckpt-step 2 --exit-interval 4", gpus=1
    )
    assert losses(back) == before[2:] and latest_iteration(saved) == 4


@pytest.mark.chaos
def test_bridge_skips_a_damaged_checkpoint_and_retries_an_unreadable_one(tmp_path):
    run, saved = partial(run_recipe, tmp_path, gpus=1), tmp_path / "saved"
    before = losses(run("train.exit_interval=5"))
    os.truncate(max(saved.glob("iter_0000005/*.distcp")), 100)
    job = run(patches=[partial(fail_reads, 0, 3, once=True)])
    assert [plan["resume_step"] for plan in job.entries("plan")] == [0, 5, 3, 3], job.run.output
    assert job.entries("checkpoint_unreadable") and losses(job)[:5] == before
    assert (iterations(saved / SKIPPED), latest_iteration(saved)) == ([5], 6)

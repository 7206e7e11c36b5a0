"""Megatron's --async-save, which needs nvidia-resiliency-ext from megatron-core 0.20 on.

`make chaos` runs this file with that package on the path.
"""

from functools import partial
from pathlib import Path

import pytest

from tests.gpu.megatron_loop import test_rollback_requests as rollbacks
from tests.gpu.megatron_loop.jobs import check_in_place, check_same_bits, kill, run_job
from tests.gpu.megatron_loop.test_failing_saves import NO_EARLY_RETRY, check_saves, fail_writes
from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.gpu.stock_megatron.oracle import run_stock
from tests.gpu.stock_megatron.results import bit_differences

pytest.importorskip("nvidia_resiliency_ext", reason="see the first lines of this file")
FLAGS = (SMALL, TUNED, "--train-iters 8")


@pytest.mark.chaos
def test_a_save_that_a_failure_cuts_short_is_made_again(stock, tmp_path):
    job = run_job(
        tmp_path / "everstep",
        *FLAGS,
        "--save saved --save-interval 3 --async-save --use-persistent-ckpt-worker",
        # The emulator cannot share a GPU's memory with another process.
        "--async-ckpt-use-cpu-shm",
        gpus=1,
        # The first recovery would go back before the save, to repeat a step.
        faults=[kill(2, "backward", heal_at_step=0), kill(3, "backward", heal_at_step=0)],
        settings=["health.flap_window_seconds=0.001"],
        transformer_engine=True,
    )
    whole = stock(*FLAGS, transformer_engine=True)
    check_same_bits(job, whole)
    assert job.entries("plan")[-1]["snapshot"] == 2
    assert [each["step"] + 1 for each in job.entries("checkpoint")] == [3, 6, 8]
    load = f"--load {Path(job.folder, 'saved')} --ckpt-step 3"
    rest = run_stock(tmp_path / "torchrun", *FLAGS, load, transformer_engine=True)
    assert not bit_differences(rest, whole, from_step=4)


def obstruct_writers():
    """A patch. None reaches the writer processes, so directories are in the way of their files."""
    from everstep.trainer.megatron_loop.checkpoints.saves import Saves

    begin = Saves.begin

    def begin_obstructed(saves, step, **named):
        begin(saves, step, **named)
        for name in ("__1_0.distcp", "__1_1.distcp") * (step == 3):
            Path("saved/iter_0000004", name).mkdir(parents=True, exist_ok=True)

    Saves.begin = begin_obstructed


@pytest.mark.chaos
def test_asynchronous_saves_fail_in_planning_writing_and_finalizing(stock, tmp_path):
    failures = (0, "iter_0+2$"), (0, "iter_0+8/metadata.json")
    job = run_job(
        tmp_path,
        *FLAGS,
        "--save saved --save-interval 2 --async-save --use-persistent-ckpt-worker",
        "--async-ckpt-use-cpu-shm --ckpt-assume-constant-structure",
        settings=NO_EARLY_RETRY,
        patches=[partial(fail_writes, *failures), obstruct_writers],
        transformer_engine=True,
    )
    check_saves(job, failed=[2, 4, 8], saved=[6, 8])
    whole = stock(*FLAGS, ranks=2, transformer_engine=True)
    check_same_bits(job, whole)
    load = f"--load {tmp_path / 'saved'} --ckpt-step 6"
    rest = run_stock(tmp_path / "torchrun", *FLAGS, load, ranks=2, transformer_engine=True)
    assert not bit_differences(rest, whole, from_step=7)


@pytest.mark.chaos
def test_a_rank_that_stays_drops_its_pending_save(stock, tmp_path):
    job = run_job(
        tmp_path,
        *FLAGS,
        "--save saved --save-interval 3 --async-save --use-persistent-ckpt-worker",
        "--async-ckpt-use-cpu-shm --ckpt-assume-constant-structure",
        faults=[kill(3, "backward", 1, heal_at_step=0)],
        transformer_engine=True,
    )
    check_in_place(job, stock(*FLAGS, ranks=2, transformer_engine=True), kept=[1])
    assert {each["step"] + 1 for each in job.entries("checkpoint")} == {3, 6, 8}


@pytest.mark.chaos
def test_a_rollback_abandons_a_save_that_has_just_begun(stock, tmp_path):
    saving = "--async-save --use-persistent-ckpt-worker --async-ckpt-use-cpu-shm"
    job, flags = rollbacks.roll_back_while_running(tmp_path, saving, gpus=1)
    whole = stock(*rollbacks.FLAGS, flags, transformer_engine=True)
    assert not bit_differences(job.ranks, whole, from_step=3)

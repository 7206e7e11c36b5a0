"""Megatron's --async-save, which needs nvidia-resiliency-ext from megatron-core 0.20 on.

`make chaos` runs this file with that package on the path.
"""

import json
import os
import signal
from functools import partial
from pathlib import Path

import pytest

from everstep.elastic.checkpoint.megatron_tracker import iterations
from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.gpu.stock_megatron.oracle import FOCAL, run_stock
from tests.gpu.stock_megatron.results import bit_differences
from tests.megatron.support import rollbacks, spikes
from tests.megatron.support.commands import run
from tests.megatron.support.jobs import TINY, check_in_place, check_same_bits, kill, run_job
from tests.megatron.support.mounted_saves import cut_off_in_a_save
from tests.megatron.support.reruns import SAVES, anomalies, wrong
from tests.megatron.support.saves import NO_EARLY_RETRY, check_saves, fail_writes
from tests.megatron.support.saves_on_demand import save_during_iteration_4

pytest.importorskip("nvidia_resiliency_ext", reason="see the first lines of this file")
FLAGS = (SMALL, TUNED, "--train-iters 8")
NO_SNAPSHOTS = "megatron.snapshots=false"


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


@pytest.mark.chaos
@pytest.mark.parametrize("server", ["oss", "mds"], ids=["write", "open"])
def test_the_late_saver_of_a_dropped_node_changes_no_checkpoint(tmp_path, server):
    saving = "--async-save --use-persistent-ckpt-worker --async-ckpt-use-cpu-shm"
    # Without snapshots, the job returns to the iteration that it was saving.
    cut_off_in_a_save(tmp_path, server, saving, settings=[NO_SNAPSHOTS])


@pytest.mark.chaos
def test_a_save_on_demand_is_complete_when_its_path_is_printed(tmp_path):
    saving = "--async-save --use-persistent-ckpt-worker --async-ckpt-use-cpu-shm"
    job, command = save_during_iteration_4(tmp_path, saving, gpus=1)
    assert (command.exit_code, command.stdout) == (0, f"{tmp_path}/saved/iter_0000005\n")
    check_saves(job, failed=[], saved=[5, 8, 10])


def finish_saves_before(step):
    """A patch."""
    from everstep.trainer.rank.steps import StepCoordinator

    def begin(steps, number, plain=StepCoordinator.step_begins):
        from megatron.training import async_utils

        if number == step:
            async_utils.maybe_finalize_async_save(blocking=True)
        steps._committer.saver.wait_for_reports()
        plain(steps, number)

    StepCoordinator.step_begins = begin


@pytest.mark.chaos
def test_a_save_that_ends_after_the_last_snapshot_is_not_written_again(tmp_path):
    job = run_job(
        tmp_path,
        *TINY,
        "--train-iters 32 --save saved --save-interval 24",
        "--async-save --use-persistent-ckpt-worker --async-ckpt-use-cpu-shm",
        faults=[kill(30, "backward")],
        patches=[partial(finish_saves_before, 26)],
        transformer_engine=True,
    )
    assert job.entries("plan")[-1]["snapshot"] == 23
    assert [each["step"] + 1 for each in job.entries("checkpoint")] == [24, 32]


def obstruct_writers():
    """A patch. None reaches the writer processes, so directories are in the way of their files."""
    from everstep.trainer.features.checkpoints.saves import RankSaver

    begin = RankSaver.begin

    def begin_obstructed(saves, step, **kwargs):
        begin(saves, step, **kwargs)
        for name in ("__1_0.distcp", "__1_1.distcp") * (step == 3):
            Path("saved/iter_0000004", name).mkdir(parents=True, exist_ok=True)

    RankSaver.begin = begin_obstructed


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


def kill_saver():
    """A patch: rank 1's saver dies once it has taken the job's last save."""
    from everstep.trainer.features.checkpoints.checkpointing.save_errors import SaveErrors

    def attempt(self, *args, plain=SaveErrors._attempt):
        from megatron.training import async_utils, get_args

        is_written = plain(self, *args)
        if get_args().rank == 1 and not Path("killed").exists():
            Path("killed").touch()
            saver = async_utils._async_calls_queue.persistent_caller.process
            saver.kill()
            saver.join()
        return is_written

    SaveErrors._attempt = attempt


@pytest.mark.chaos
def test_a_saver_that_dies_fails_its_save_and_a_new_one_repeats_it(tmp_path):
    job = run_job(
        tmp_path,
        *TINY,
        "--train-iters 3 --save saved --save-interval 3 --async-save --use-persistent-ckpt-worker",
        "--async-ckpt-use-cpu-shm --ckpt-assume-constant-structure",
        patches=[kill_saver],
        transformer_engine=True,
    )
    check_saves(job, failed=[3], saved=[3])
    assert "saver died" in job.entries("checkpoint_given_up")[0]["reason"]
    assert job.run.summary["outcome"] == "completed" and not job.run.left_over


def stop_saver():
    """A patch: rank 1's saver is stopped before it has copied the job's first save."""
    from everstep.trainer.features.checkpoints.saves import RankSaver

    def begin(saves, step, plain=RankSaver.begin, **kwargs):
        from megatron.training import async_utils, get_args

        if get_args().rank == 1 and step == 1:
            saver = async_utils._async_calls_queue._get_async_caller().process
            os.kill(saver.pid, signal.SIGSTOP)
        plain(saves, step, **kwargs)

    RankSaver.begin = begin


@pytest.mark.chaos
def test_a_saver_that_hangs_in_its_copy_costs_one_save_and_no_recovery(tmp_path):
    job = run_job(
        tmp_path,
        *TINY,
        "--train-iters 4 --save saved --save-interval 2 --async-save --use-persistent-ckpt-worker",
        "--async-ckpt-use-cpu-shm",
        patches=[stop_saver],
        transformer_engine=True,
    )
    check_saves(job, failed=[2], saved=[4])
    assert "saver hung" in job.entries("checkpoint_given_up")[0]["reason"]
    assert job.run.summary["outcome"] == "completed" and not job.run.left_over


def kill_idle_saver():
    """A patch: the saver dies between the first two saves."""
    from everstep.trainer.features.checkpoints.saves import RankSaver

    def begin(saves, step, plain=RankSaver.begin, **kwargs):
        from megatron.training import async_utils

        if step == 1:
            async_utils.maybe_finalize_async_save(blocking=True)
            saver = async_utils._async_calls_queue.persistent_caller.process
            saver.kill()
            saver.join()
        plain(saves, step, **kwargs)

    RankSaver.begin = begin


@pytest.mark.chaos
def test_a_saver_that_dies_between_saves_costs_no_checkpoint(tmp_path):
    job = run_job(
        tmp_path,
        *TINY,
        "--train-iters 3 --save saved --save-interval 1 --async-save --use-persistent-ckpt-worker",
        "--async-ckpt-use-cpu-shm --ckpt-assume-constant-structure",
        gpus=1,
        patches=[kill_idle_saver],
        transformer_engine=True,
    )
    check_saves(job, failed=[], saved=[1, 2, 3])


PICKS_BY_RANK = """
import os, pathlib, torch
from nvidia_resiliency_ext.checkpointing.async_ckpt import core

def record_gpu(**_):
    record = pathlib.Path("saver-in-world-of-" + os.environ["WORLD_SIZE"])
    record.write_text(str(torch.cuda.current_device()))

torch.cuda.set_device(int(os.environ["RANK"]) % torch.cuda.device_count())
if __name__ != "__main__":
    # The saver calls this once it has opened its GPU.
    core._set_process_qos = record_gpu
"""


@pytest.mark.chaos
def test_the_script_and_its_saver_leave_a_lost_gpu_alone(tmp_path):
    """These are NVIDIA's flags, with which emulated GPUs can start a saver but cannot save."""
    (tmp_path / "train.py").write_text(PICKS_BY_RANK + FOCAL.read_text())
    job = run_job(
        tmp_path,
        *TINY,
        "--train-iters 5 --async-save --use-persistent-ckpt-worker",
        script="train.py",
        faults=[kill(3, "backward")],
    )
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert [each["kept_ranks"] for each in job.entries("ranks_kept")] == [1]
    assert (tmp_path / "saver-in-world-of-1").read_text() == "1"


@pytest.mark.chaos
def test_gpu_check_saves_asynchronously_after_the_loss_of_a_gpu(tmp_path):
    output = tmp_path / "gpu-check.json"
    run("everstep", "gpu-check", "--cpu", "--only", "asynchronous", "--output", output)
    verdicts = {row["verdict"] for row in json.loads(output.read_text())["rows"]}
    assert verdicts == {"holds", "measured"}


@pytest.mark.chaos
def test_the_rerun_of_a_nan_keeps_an_asynchronous_save(tmp_path):
    saves = "--async-save --use-persistent-ckpt-worker --async-ckpt-use-cpu-shm --save-interval 4"
    flags = *spikes.FLAGS, SAVES, saves, "--num-layers 1 --train-iters 7 --rerun-mode disabled"
    # A job whose host never waits for the passes does not replay its first NaN.
    flags = *flags, "--no-check-for-nan-in-loss-and-grad"
    job = run_job(tmp_path, *flags, gpus=1, faults=[wrong(5)], transformer_engine=True)

    assert job.run.summary["outcome"] == "completed", job.run.output
    assert anomalies(job)[0][:3] == (5, "undecided", "redo")
    assert sorted(iterations(tmp_path / "saved")) == [4, 7]

"""A script that replaces functions of Megatron's loop gets the protection that is still safe."""

import pytest

from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED
from tests.megatron.support import PROGRAMS
from tests.megatron.support.copied_loop import copy_loop
from tests.megatron.support.jobs import check_same_bits, kill, run_job

FLAGS = SMALL, TUNED, LOCAL_LAYERS
SAVES = "--save saved --load saved --save-interval 3"
SCRIPT = PROGRAMS / "pretrain_patched.py"
KILL = kill(5, "backward", heal_at_step=0)


def test_replaced_and_wrapped_functions_keep_the_snapshots(stock, tmp_path):
    job = run_job(tmp_path, "like_a_patch_library", *FLAGS, script=SCRIPT, faults=[KILL])
    check_same_bits(job, stock(*FLAGS, ranks=2))
    assert job.entries("plan")[-1]["state_source"] == "peers"
    assert len({line["samples"] for line in job.run.steps}) == 1


def test_a_copy_of_the_loop_recovers_in_place_on_fewer_replicas(stock, tmp_path):
    copy_loop(tmp_path, average=None)
    flags = SMALL, LOCAL_LAYERS, "--hidden-dropout 0 --attention-dropout 0"
    faults = [kill(4, "backward", replica=1)]
    job = run_job(tmp_path, "like_a_framework", *flags, SAVES, script=SCRIPT, faults=faults)
    expected = pytest.approx(stock(*flags, ranks=2).losses, rel=1e-5)
    assert [line["loss"] for line in job.run.steps] == expected, job.run.output
    assert job.entries("plan")[-1]["snapshot"] is not None
    before, after = job.processes
    assert after == {0: before[0]}


@pytest.mark.chaos
def test_a_loop_that_leaves_out_a_hook_recovers_from_its_checkpoint(stock, tmp_path):
    job = run_job(tmp_path, "rare_ends", *FLAGS, SAVES, script=SCRIPT, faults=[KILL])
    assert [line["loss"] for line in job.run.steps] == stock(*FLAGS, ranks=2).losses, job.run.output
    assert "iteration 1 did not end with" in job.entries("no_snapshots")[0]["reason"]
    assert job.entries("plan")[-1]["state_source"] == "checkpoint"


def test_a_replaced_train_is_restarted_from_its_own_checkpoint(tmp_path):
    # Without Transformer Engine, stock Megatron cannot load a distributed optimizer.
    job = run_job(tmp_path, "own_loop", SMALL, LOCAL_LAYERS, SAVES, script=SCRIPT, gpus=1)
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert "train does not call Megatron's train_step" in job.run.output
    assert (tmp_path / "iterations").read_text() == "12345456"
    assert not job.entries("hang")

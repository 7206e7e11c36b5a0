"""A changed loading flag applies once, whereas torchrun would apply it at every start."""

import shutil
from functools import partial

import pytest

from everstep.elastic.checkpoint.megatron_tracker import iterations
from everstep.elastic.checkpoint.skipped import SKIPPED
from tests.megatron.support.bridge_jobs import run_recipe
from tests.megatron.support.jobs import TINY, kill, run_job

pytestmark = pytest.mark.chaos


def losses(job):
    assert job.run.summary["outcome"] in ("saved", "completed"), job.run.output
    return [line["loss"] for line in job.run.steps]


def test_recoveries_after_an_optimizer_reset_neither_drop_nor_repeat_it(tmp_path):
    flags = """--train-iters 9 --save saved --load saved --save-interval 100
        --non-persistent-ckpt-type global --non-persistent-save-interval 5"""
    run = partial(run_job, tmp_path / "job", *TINY, flags, gpus=1)
    run("--exit-interval 2")
    shutil.copytree(tmp_path / "job/saved", tmp_path / "plain/saved")
    plain = run_job(tmp_path / "plain", *TINY, flags, "--no-load-optim", gpus=1)
    faults = [kill(step, "backward", heal_at_step=0) for step in (3, 6)]
    job = run("--no-load-optim", faults=faults, settings=["megatron.snapshots=false"])
    assert [plan["resume_step"] for plan in job.entries("plan")] == [0, 2, 2, 5], job.run.output
    assert losses(job)[-4:] == losses(plain)[-4:]


def test_bridge_recovers_from_a_non_persistent_checkpoint_and_goes_back_before_it(tmp_path):
    rolling = """checkpoint.save_interval=2 checkpoint.non_persistent_save_interval=3
        checkpoint.non_persistent_ckpt_type='global'"""
    run = partial(run_recipe, tmp_path, rolling, gpus=1)
    faults = [kill(3, "backward", heal_at_step=0)]
    before = losses(run(faults=faults, settings=["megatron.snapshots=false"]))
    job = run("checkpoint.ckpt_step=2")
    assert losses(job)[-3:] == before[-3:]
    assert iterations(tmp_path / "saved" / SKIPPED) == [4, 6]
    assert [plan["resume_step"] for plan in job.entries("plan")] == [0, 3, 2], job.run.output

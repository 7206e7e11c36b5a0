"""A job whose hooks have a bug trains to its end without that feature, or without hooks."""

import re
import shutil
from functools import partial
from pkgutil import resolve_name

import pytest

from tests.gpu.megatron_loop.jobs import TINY, check_same_bits, kill, run_job

pytestmark = pytest.mark.chaos
FLAGS = *TINY, "--train-iters 9"
SAVES = "--save saved --load saved --save-interval 3"


def plant(owner, method, first_step):
    """A patch: from this step on, a method takes other arguments than everstep passes."""
    from everstep.trainer.megatron_loop.adapter import library

    kind = resolve_name(f"everstep.trainer.megatron_loop.{owner}")
    plain = getattr(kind, method)

    def changed(*args, **named):
        if library.current().current_step() >= first_step:
            named["planted"] = True
        return plain(*args, **named)

    setattr(kind, method, changed)


def test_a_job_continues_without_the_features_that_have_bugs(stock, tmp_path):
    patches = (
        partial(plant, "adapter.batches.recorder:BatchRecorder", "next_step", 1),
        partial(plant, "snapshots.snapshots:Snapshots", "take", 4),
    )
    fault = kill(6, "backward", heal_at_step=0)
    job = run_job(tmp_path, *FLAGS, SAVES, gpus=1, patches=patches, faults=[fault])
    check_same_bits(job, stock(*FLAGS, ranks=1))
    banned = [ban["feature"] for ban in job.entries("bans")[-1]["bans"] if ban["source"] == "bug"]
    assert banned == ["recording the batches", "snapshots"]
    assert job.entries("plan")[-1]["state_source"] == "checkpoint"
    assert "everstep itself failed" in job.run.output and "batches/recorder.py" in job.run.output


def test_a_trained_run_saves_its_snapshot_and_continues_without_hooks(stock, tmp_path, monkeypatch):
    # Without hooks, Megatron runs `make`, although its wheel has no Makefile.
    (tmp_path / "make").symlink_to(shutil.which("true"))
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    bug = partial(plant, "rank.steps:Steps", "step_logged", 6)
    job = run_job(tmp_path, *FLAGS, SAVES, gpus=1, patches=[bug])
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert job.entries("checkpoint")[-1]["step"] == job.run.steps[-1]["step"] > 2
    assert "without hooks, because everstep's code for following" in job.run.output
    printed = re.findall(r"iteration +(\d+)/.*? loss: (\S+)", job.run.output)
    steps = stock(*FLAGS, ranks=1).steps
    expected = {number: next(iter(step.losses.values())) for number, step in steps.items()}
    assert {int(number): float(loss) for number, loss in printed} == pytest.approx(expected)

"""The save after SIGTERM, among a script's handlers and ranks that hear of the signal late."""

import signal
import threading
from functools import partial
from pathlib import Path

import psutil
import pytest

from everstep.elastic.snapshots.files import newest_on_disk
from tests.e2e.torchrun.jobs import until
from tests.gpu.stock_megatron.oracle import FOCAL
from tests.megatron.support.jobs import TINY, run_job

SCRIPT = """
import os, pathlib, runpy, signal, sys
import megatron.training

def leave(*_):
    pathlib.Path("handled").touch()
    sys.exit(0)

if int(os.environ["RANK"]) in {handlers}:
    signal.signal(signal.SIGTERM, leave)
runpy.run_path("{focal}", run_name="__main__")
"""


def terminate_the_launcher(step, late_rank=None):
    """A patch: the ranks hear of SIGTERM in `step`, but `late_rank` only in the next one."""
    from everstep.trainer.rank.steps import StepCoordinator

    held = []

    def begin(steps, number, plain=StepCoordinator.step_begins):
        while held:
            steps.receive(held.pop(0))
        if number == step:
            if steps._assignment.rank == 0:
                psutil.Process().parent().parent().terminate()
            until(lambda: steps._saves.request)
            if steps._assignment.rank == late_rank:
                held.extend([*steps._committer.schedule._requests, steps._saves.request])
                steps._committer.schedule._requests.clear()
                steps._saves.request = None
        plain(steps, number)

    StepCoordinator.step_begins = begin


def in_each_save(act):
    from everstep.trainer.features.checkpoints.saves import RankSaver

    def begin(saver, step, plain=RankSaver.begin, **kwargs):
        plain(saver, step, **kwargs)
        act()

    RankSaver.begin = begin


def let_the_timer_expire():
    for timer in threading.enumerate():
        if isinstance(timer, threading.Timer) and "deliver" in timer.function.__name__:
            timer.function()


def note_the_snapshot():
    Path("written").write_text(str(newest_on_disk("saved").step))


def stopped_job(folder, *stop, act=note_the_snapshot, handlers=(0,), gpus=1, interval=100):
    script = folder / "train.py"
    script.write_text(SCRIPT.format(handlers=handlers, focal=FOCAL))
    flags = f"--train-iters 60 --save saved --load saved --save-interval {interval}"
    patches = [partial(terminate_the_launcher, *stop), partial(in_each_save, act)]
    job = run_job(folder, *TINY, flags, gpus=gpus, script=script, patches=patches)
    assert job.run.summary["outcome"] == "saved", job.run.output
    assert (folder / "handled").exists() == bool(handlers)
    return job


def saved_iteration(folder):
    return int((folder / "saved/latest_checkpointed_iteration.txt").read_text())


@pytest.mark.parametrize("interval", [100, 5], ids=["extra", "regular"])
@pytest.mark.chaos
def test_a_handler_waits_for_a_slow_save(tmp_path, interval):
    stopped_job(tmp_path, 4, act=let_the_timer_expire, interval=interval)
    assert saved_iteration(tmp_path) == 5


@pytest.mark.chaos
def test_a_save_that_a_handler_cuts_short_does_not_replace_the_snapshot(tmp_path):
    job = stopped_job(tmp_path, 4, act=partial(signal.raise_signal, signal.SIGTERM))
    assert not job.entries("checkpoint")
    assert newest_on_disk(str(tmp_path / "saved")).step == 4


@pytest.mark.chaos
def test_all_ranks_end_if_only_one_has_a_handler(tmp_path):
    job = stopped_job(tmp_path, 4, gpus=2)
    assert saved_iteration(tmp_path) == 5
    assert not job.entries("failure") and not job.entries("quiesce")


@pytest.mark.chaos
def test_the_snapshot_is_written_first_although_a_rank_hears_late(tmp_path):
    stopped_job(tmp_path, 33, 1, handlers=(), gpus=2)
    assert (tmp_path / "written").read_text() == "34"
    assert saved_iteration(tmp_path) == 35


UNEQUAL_RANKS = """
import os, runpy, signal, sys, threading
import megatron.training

def handle(*_):
    if os.environ["RANK"] == "1":
        {action}

signal.signal(signal.SIGTERM, handle)
runpy.run_path("{focal}", run_name="__main__")
"""


def shorten_the_exit():
    from everstep.elastic.worker import restarts
    from everstep.trainer.rank import exit_watch

    exit_watch.EXIT_SECONDS = restarts.HANDLER_SECONDS = 2


@pytest.mark.parametrize(
    "action", ["sys.exit()", pytest.param("threading.Event().wait()", marks=pytest.mark.chaos)]
)
def test_the_job_ends_if_a_handler_takes_only_the_last_rank_out(tmp_path, action):
    script = tmp_path / "train.py"
    script.write_text(UNEQUAL_RANKS.format(action=action, focal=FOCAL))
    flags = "--train-iters 60 --save saved --load saved --save-interval 100"
    patches = [partial(terminate_the_launcher, 2), shorten_the_exit]

    job = run_job(tmp_path, *TINY, flags, script=script, patches=patches)

    assert job.run.exit_code == 18 and saved_iteration(tmp_path) == 3, job.run.output
    assert "began to exit on rank 1 after SIGTERM" in job.run.output
    assert not job.entries("failure") and len(job.entries("plan")) == 1 and not job.run.left_over

"""A saver that dies or hangs fails the saves that it owes. The savers are Megatron's own."""

import math
import multiprocessing
import os
import signal
import threading
from functools import partial
from pathlib import Path

import psutil
import pytest
import torch

from everstep.trainer.features.checkpoints.checkpointing.saver_watch import Patience, signs_of
from everstep.trainer.features.checkpoints.checkpointing.savers import Savers
from everstep.trainer.hooks.wrapping import wrap

async_utils = pytest.importorskip("megatron.core.dist_checkpointing.strategies.async_utils")
FORK = multiprocessing.get_context("fork")


LIMIT = 2.0
JUDGED = FORK.RawValue("i")
"""`LIMIT` holds only while this process lives. On a busy machine, a healthy saver may wait longer
than that for a CPU, which looks like a hang. A job's limits are many minutes."""
SLOW_WRITES = 40
"""One comes before each look at the saver, and the looks are at least `LIMIT` / 20 apart."""
MAY_WRITE, HAS_WRITTEN = FORK.Semaphore(0), FORK.Semaphore(0)


def patience():
    is_judged = JUDGED.value and psutil.pid_exists(JUDGED.value)
    return Patience(LIMIT if is_judged else math.inf, LIMIT / 2)


def start_limit():
    JUDGED.value = os.getpid()


@pytest.fixture
def caller(monkeypatch):
    # A spawned saver would spend seconds on its imports.
    for module in multiprocessing, torch.multiprocessing:
        monkeypatch.setattr(module, "get_context", lambda *_: FORK)
    monkeypatch.setattr(torch.distributed, "get_rank", lambda: 0)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "set_device", lambda _: None)
    monkeypatch.setattr(torch.cuda, "synchronize", lambda: None)

    kind = async_utils.PersistentAsyncCaller
    JUDGED.value = 0
    savers = Savers(patience)
    for name, hook in (
        ("schedule_async_call", savers.schedule),
        ("is_current_async_call_done", savers.is_done),
        ("close", savers.close),
    ):
        monkeypatch.setattr(kind, name, wrap(getattr(kind, name), hook))
        if name != "close":
            forking = async_utils.TemporalAsyncCaller
            monkeypatch.setattr(forking, name, wrap(getattr(forking, name), hook))
    caller = kind()
    yield caller
    caller.close(abort=True)
    # Its destructor would ask for the rank.
    caller.close = lambda: None


@pytest.fixture
def results():
    with FORK.Manager() as manager:
        yield manager.Queue()


def die_if(is_due):
    if is_due:
        os.kill(os.getpid(), signal.SIGKILL)


def copy(name):
    die_if(name == "copying")
    while name == "spinning in the copy":
        start_limit()


def write(name, _, results):
    if name == "deadlocked":
        start_limit()
        threading.Event().wait()
    if name == "deadlocked writer":
        if not os.fork():
            threading.Event().wait()
        start_limit()
        os.wait()
    if name == "stopped":
        os.kill(os.getpid(), signal.SIGSTOP)
    if name == "no exit":
        threading.Thread(target=threading.Event().wait).start()
    for _ in range(SLOW_WRITES if name == "slow" else 0):
        MAY_WRITE.acquire()
        Path(os.devnull).write_bytes(b"x")
        HAS_WRITTEN.release()
    die_if(name == "writing")
    results.put(name)
    die_if(name == "reporting")


def save(caller, results, name):
    preload = partial(copy, name)
    caller.schedule_async_call(
        async_utils.AsyncRequest(write, (name, None, results), [], preload_fn=preload)
    )


def finish(caller, results):
    assert caller.is_current_async_call_done(True, no_dist=True)
    return str(results.get_nowait())


@pytest.mark.parametrize("phase", ["copying", "writing", "reporting"])
def test_a_save_fails_with_its_saver_and_the_next_succeeds(caller, results, phase):
    save(caller, results, phase)
    assert "saver died" in finish(caller, results)
    save(caller, results, "next")
    assert finish(caller, results) == "next"


def test_a_lost_save_does_not_take_the_result_of_a_later_one(caller, results):
    save(caller, results, "writing")
    caller.process.join()
    save(caller, results, "next")
    assert "SIGKILL" in finish(caller, results)
    assert finish(caller, results) == "next"


def test_the_end_of_a_job_does_not_wait_for_a_dead_saver(caller, results):
    save(caller, results, "first")
    assert finish(caller, results) == "first"
    caller.process.kill()
    caller.close()
    assert caller.process is None


@pytest.mark.parametrize(
    ("how", "says"),
    [
        ("spinning in the copy", "made no progress for 2 s"),
        ("deadlocked", "made no progress for 2 s"),
        ("stopped", "was stopped"),
    ],
)
def test_a_hung_saver_is_named_and_replaced(caller, results, how, says):
    save(caller, results, how)
    pid = caller.process.pid
    assert f"saver hung: process {pid} {says}" in finish(caller, results)
    assert not psutil.pid_exists(pid)
    save(caller, results, "next")
    assert finish(caller, results) == "next"


def test_a_request_that_never_reaches_the_saver_fails(caller, results):
    start_limit()
    caller.schedule_async_call(
        async_utils.AsyncRequest(write, ("", None, results), [], preload_fn=lambda: "no pickle")
    )
    assert "saver hung" in finish(caller, results)


def test_a_hang_is_found_while_training_goes_on(caller, results):
    save(caller, results, "deadlocked")
    while not caller.is_current_async_call_done(False, no_dist=True):
        caller.process.join(0.01)
    assert "saver hung" in str(results.get_nowait())


def test_a_slow_saver_may_exceed_the_limit(caller, results, monkeypatch):
    writes = [*range(SLOW_WRITES)]

    def look_after_a_write(pid):
        if writes:
            writes.pop()
            MAY_WRITE.release()
            HAS_WRITTEN.acquire()
        JUDGED.value = pid if writes else 0
        return signs_of(pid)

    save(caller, results, "slow")
    monkeypatch.setattr(f"{Savers.__module__}.signs_of", look_after_a_write)
    assert finish(caller, results) == "slow"


def test_the_end_of_a_job_does_not_wait_for_a_saver_that_cannot_exit(caller, results):
    save(caller, results, "no exit")
    assert finish(caller, results) == "no exit"
    start_limit()
    caller.close()
    assert caller.process is None


@pytest.mark.usefixtures("caller")
def test_a_hung_forked_saver_ends_with_its_writers_and_takes_no_later_result(results):
    hung, later, following = (async_utils.TemporalAsyncCaller() for _ in range(3))
    save(hung, results, "deadlocked writer")
    save(later, results, "later")
    later.process.join()
    while not (writers := psutil.Process(hung.process.pid).children()):
        hung.process.join(0.01)
    assert "saver hung" in finish(hung, results) and "saver hung" in finish(later, results)
    assert not any(it.is_running() and it.status() != "zombie" for it in writers)
    save(following, results, "next")
    assert finish(following, results) == "next"

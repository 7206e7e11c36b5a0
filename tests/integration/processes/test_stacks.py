"""A process that is killed at a deadline leaves its stacks."""

import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import contextmanager

import pytest

from everstep.elastic.linux import stacks
from everstep.elastic.run_files.script_output import Repeats
from everstep.health.events import DeviceId
from everstep.health.probes.process import HUNG_WORKER, STACKS_END, read_exit
from tests.add_ons import add_on, how_to_install

PROGRAM = """
import ctypes, os, signal, threading
from everstep.elastic.linux import stacks

def waits():
    threading.Event().wait()

def holds_the_gil():
    libc = ctypes.PyDLL(None)
    mutex = ctypes.create_string_buffer(64)
    libc.pthread_mutex_lock(mutex)
    os.write(1, b"ready")
    libc.pthread_mutex_lock(mutex)

stacks.allow_stack_dumps()
threading.Thread(target=waits).start()
{}
holds_the_gil()
"""
WRAPPER = "sh", "-c", '"$@"; true', "sh"


@pytest.fixture(autouse=True)
def patience(monkeypatch):
    monkeypatch.setattr(stacks, "MAX_SECONDS", 20.0)


@contextmanager
def stuck(log, line="", wrapper=()):
    command = [*wrapper, sys.executable, "-c", PROGRAM.format(line)]
    with (
        log.open("ab") as file,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=file, process_group=0) as process,
    ):
        try:
            assert process.stdout.read(5) == b"ready"
            yield process, file.fileno()
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.parametrize(
    ("line", "wrapper"),
    [
        ("", ()),
        ("", WRAPPER),
        ("os.dup2(os.open(os.devnull, os.O_WRONLY), 2)", ()),
        ("signal.pthread_sigmask(signal.SIG_BLOCK, [stacks.PRINT_STACKS])", ()),
    ],
    ids=["plain", "behind a wrapper", "output redirected", "main thread deaf"],
)
def test_dump_has_all_threads_despite_the_gil_and_ends_early(tmp_path, line, wrapper):
    with stuck(tmp_path / "log", line, wrapper) as (process, log):
        began = time.monotonic()
        stacks.dump_stacks(process.pid, "a rank", log)
        assert time.monotonic() - began < stacks.MAX_SECONDS / 2

    text = (tmp_path / "log").read_text()
    assert "in holds_the_gil" in text and "in waits" in text
    repeats = Repeats()
    lines = [*text.splitlines(), "later"]
    assert [line for line in lines if repeats.shown("log", line, 0.0)] == ["later"]


def test_stopped_process_is_named_and_not_awaited(tmp_path):
    with stuck(tmp_path / "log") as (process, log):
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        began = time.monotonic()
        stacks.dump_stacks(process.pid, "a rank", log)
        assert time.monotonic() - began < stacks.MAX_SECONDS / 2
    assert "state T (stopped)" in (tmp_path / "log").read_text()


@pytest.mark.chaos
@pytest.mark.parametrize("wrapper", [(), WRAPPER], ids=["plain", "behind a wrapper"])
def test_real_py_spy_adds_the_native_frames_and_not_the_command(tmp_path, monkeypatch, wrapper):
    monkeypatch.setenv("PATH", f"{add_on('py-spy')}/bin:{os.environ['PATH']}")
    monkeypatch.setattr(stacks, "NATIVE_SECONDS", 120.0)
    assert shutil.which("py-spy"), how_to_install("py-spy")
    with stuck(tmp_path / "log", "token = 'hunter2'", wrapper) as (process, log):
        stacks.dump_stacks(process.pid, "a rank", log)

    text = (tmp_path / "log").read_text()
    if "Permission Denied" in text:
        pytest.skip("This user may not use ptrace.")
    native = text.partition("from py-spy:")[2]
    assert native.index("pthread_mutex_lock") < native.index("holds_the_gil")
    assert "hunter2" not in text


@pytest.mark.parametrize(
    ("py_spy", "seconds", "expected"),
    [
        (None, 60, "in holds_the_gil"),
        ("echo Permission Denied >&2; exit 1", 60, "from py-spy:\nPermission Denied"),
        ("exec /usr/bin/tail -f /dev/null", 0.01, "no native stacks within 0.01 s"),
    ],
    ids=["missing", "forbidden", "hung"],
)
def test_dump_ends_whatever_py_spy_does(tmp_path, monkeypatch, py_spy, seconds, expected):
    if py_spy:
        (tmp_path / "py-spy").write_text(f"#!/bin/sh\n{py_spy}\n")
        (tmp_path / "py-spy").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(stacks, "_SCRIPTS", str(tmp_path))
    monkeypatch.setattr(stacks, "NATIVE_SECONDS", seconds)
    with stuck(tmp_path / "log") as (process, log):
        stacks.dump_stacks(process.pid, "a rank", log)

    text = (tmp_path / "log").read_text()
    assert expected in text and text.endswith(f"{STACKS_END}\n")
    assert ("py-spy" in text) == bool(py_spy)


def test_alarm_leaves_the_stacks_and_still_kills(tmp_path):
    with stuck(tmp_path / "log", "stacks.die_after(100); stacks.die_after(1)") as (process, _):
        assert process.wait(20) == -signal.SIGALRM
    assert "in holds_the_gil" in (tmp_path / "log").read_text()


@pytest.mark.parametrize("whose", [HUNG_WORKER, "an earlier rank"])
def test_failure_quotes_neither_an_earlier_rank_nor_a_ranks_child(tmp_path, whose):
    with stuck(tmp_path / "log", "os.fork() or waits()") as (process, log):
        stacks.dump_stacks(process.pid, whose, log)

    quoted = read_exit(DeviceId(0, 0), 1, -signal.SIGKILL, tmp_path / "log").log
    assert "holds_the_gil" in quoted[1] if whose == HUNG_WORKER else not quoted

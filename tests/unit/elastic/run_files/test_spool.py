"""Output reaches its log, and its writer never waits. An unread FIFO is a log that hangs."""

import errno
import os
import re
import signal
import subprocess
import sys
from contextlib import closing, contextmanager
from tempfile import TemporaryFile
from unittest.mock import Mock, patch

import psutil
import pytest

from everstep.elastic.linux import log_copier
from everstep.elastic.linux.spool import (
    are_logs_blocked,
    flush_logs,
    last_line,
    open_spool,
    path_of,
)
from everstep.elastic.run_files.output import log_error, open_worker_log
from tests.e2e.torchrun.jobs import until

PROLOGUE = """
import os, sys
from everstep.elastic.linux import spool
spool.spool_own_output()
"""
NUMBERS = "for number in range(5000): print(f'{number:1000}', flush=True)\n"
MEBIBYTE = b"x" * (2**20 - 1) + b"\n"


@contextmanager
def spooled(code, **streams):
    streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, **streams}
    with subprocess.Popen([sys.executable, "-c", PROLOGUE + code], **streams) as process:
        try:
            yield process
        finally:
            process.kill()


def test_a_burst_is_copied_whole_and_its_memory_is_freed(tmp_path):
    log = tmp_path / "new" / "burst.log"
    with os.fdopen(open_spool(log), "wb", buffering=0) as spool:
        written = spool.write(MEBIBYTE * 100)
        assert flush_logs()
        until(lambda: os.fstat(spool.fileno()).st_blocks * 512 <= 3 * log_copier.KEPT_BYTES)
    assert log.read_bytes() == MEBIBYTE * 100
    assert written > log_copier.MAX_STALLED_BYTES
    log.unlink()


def test_a_stalled_log_keeps_its_end_counts_what_it_drops_and_holds_up_no_other(tmp_path):
    log = tmp_path / "stalled.log"
    os.mkfifo(log)
    with os.fdopen(open_spool(log), "wb", buffering=0) as spool:
        written = spool.write(MEBIBYTE * 60 + b"the cause\n")
        log_error(KeyError("a bug"), tmp_path)
        until(lambda: last_line(tmp_path / "errors.log") == "KeyError: 'a bug'")
        until(lambda: os.fstat(spool.fileno()).st_blocks * 512 < 40 << 20)
        assert last_line(path_of(spool.fileno())) == "the cause"
    before, dropped, after = re.split(rb"\neverstep: .* (\d+) bytes .*\n", log.read_bytes())
    assert len(before) + int(dropped) + len(after) == written
    assert after.endswith(b"the cause\n")


def test_a_log_that_could_not_be_opened_is_tried_again(tmp_path):
    log = tmp_path / "blocked.log"
    log.mkdir()
    with os.fdopen(open_spool(log), "wb", buffering=0) as spool:
        spool.write(b"lost\n")
        assert flush_logs()
        log.rmdir()
        spool.write(b"kept\n")
    assert flush_logs()
    assert re.fullmatch(r"\n.*Dropped 5 bytes.*\nkept\n", log.read_text())


def test_a_shell_may_redirect_to_dev_stderr(tmp_path):
    lines = "a first line", "short", "a line that is longer than both"
    with os.fdopen(open_spool(tmp_path / "shell.log"), "wb") as spool:
        for line in lines:
            subprocess.run(f"echo {line} > /dev/stderr", shell=True, stderr=spool, check=True)
            until(lambda line=line: last_line(tmp_path / "shell.log") == line)
    assert (tmp_path / "shell.log").read_text().splitlines() == [*lines]


@pytest.mark.parametrize("end", ["spool.PATIENCE_SECONDS = 0.1", "os.kill(os.getpid(), 9)"])
def test_a_process_ends_while_nobody_reads_and_loses_no_line(end):
    with spooled(NUMBERS + end) as process:
        process.wait(60)
        assert [*map(int, process.stdout)] == [*range(5000)]


def test_an_immediate_exit_loses_nothing():
    with spooled("os.write(1, b'last words'); os._exit(3)") as process:
        assert process.stdout.read() == b"last words"


def test_output_waits_for_room_on_a_full_disk(tmp_path):
    log = tmp_path / "full.log"
    log.symlink_to("/dev/full")
    with os.fdopen(open_spool(log), "wb", buffering=0) as spool:
        spool.write(b"kept\n")
        assert not flush_logs(0.5)
        log.unlink()
        until(lambda: last_line(log) == "kept")
    assert log.read_text() == "kept\n"


@pytest.mark.parametrize(
    ("number", "is_kept"), [(errno.ETIMEDOUT, True), (errno.EREMOTEIO, True), (errno.EPIPE, False)]
)
def test_output_is_written_again_only_after_an_outage(monkeypatch, number, is_kept):
    monkeypatch.setattr(log_copier, "RETRY_SECONDS", 0.0)
    log = Mock(**{"write.side_effect": [OSError(number, os.strerror(number)), len(b"line\n")]})
    with TemporaryFile() as spool:
        copy = log_copier._Copy(spool.fileno(), log, after=None, pipe=None)
        unwritten = copy._write_patiently(b"line\n")
    assert (unwritten == 0) == is_kept


def test_both_streams_are_complete_and_in_order_at_the_exit(tmp_path):
    code = "os.write(2, b'1 '); os.write(1, b'2 '); os.fork() or sys.exit(); os.wait(); exit('3')"
    with (tmp_path / "out").open("w") as out, spooled(code, stdout=out, stderr=out) as process:
        assert process.wait(60) == 1
    assert (tmp_path / "out").read_text() == "1 2 3\n"


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_output_continues_after_a_signal_to_the_copier(number):
    code = "print(1, flush=True); spool.flush_logs(); os.write(2, b'\\n'); input(); print(2)"
    with spooled(code, stderr=subprocess.PIPE) as process:
        process.stderr.readline()
        (copier,) = psutil.Process(process.pid).children()
        copier.send_signal(number)
        assert process.communicate(b"\n", 60)[0] == b"1\n2\n"


def test_the_newest_logs_of_exited_processes_wait_for_room(tmp_path):
    logs = [tmp_path / f"{number}.log" for number in range(log_copier.MAX_ENDED + 1)]
    for log in logs:
        log.symlink_to("/dev/full")
        with os.fdopen(open_spool(log), "wb") as spool:
            spool.write(b"kept\n")
    assert not flush_logs(2.0)
    assert not are_logs_blocked()
    for log in logs:
        log.unlink()
    until(lambda: all(last_line(log) == "kept" for log in logs[1:]))
    assert not logs[0].exists()


@pytest.mark.parametrize("name", ["/dev/stderr", "/dev/stdout", "/dev/fd/2", "/proc/self/fd/1"])
def test_a_worker_that_opens_its_output_by_name_loses_no_line(tmp_path, name):
    script = f"""echo 1; exec 3> {name}; echo 2 >&3; echo 3; echo 4 > {name}
    echo 5 | tee {name}; echo 6 >&3"""
    with closing(open_worker_log(tmp_path / "log")) as spool:
        subprocess.run(script, shell=True, stdout=spool.pipe, stderr=spool.pipe, check=True)
        assert flush_logs()
        assert (tmp_path / "log").read_text().split() == [*"1234556"]


def test_streams_from_before_a_worker_got_its_log_follow_it(tmp_path):
    code = """if True:
    import os, sys
    from everstep.elastic.run_files.output import print_to, survive_lost_output
    survive_lost_output()
    of_library = open("/dev/stdout", "w")
    print_to(os.dup(2))
    print(1, file=of_library, flush=True)
    sys.__stdout__.reconfigure(encoding="utf-8")
    print(2)
    """
    with (tmp_path / "early").open("w") as early:
        ended = subprocess.run([sys.executable, "-c", code], stdout=early, stderr=subprocess.PIPE)
    assert ended.stderr == b"1\n2\n"


WORKER = """
import pathlib, subprocess
from everstep.elastic.run_files.output import open_worker_log
worker = open_worker_log(pathlib.Path("log"))
"""


def test_a_worker_waits_neither_for_its_log_nor_for_the_copier(tmp_path):
    os.mkfifo(tmp_path / "log")
    code = """if True:
    os.kill(spool._copier.pid, 19)
    subprocess.run("seq 1000000", shell=True, stdout=worker.pipe)
    spool.await_spooled(worker.pipe)
    os.kill(spool._copier.pid, 9)
    os._exit(spool.last_line(worker.path) != "1000000")
    """
    with spooled(WORKER + code, cwd=tmp_path) as process:
        assert process.wait(60) == 0


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_child_that_outlives_the_agent_can_still_print(tmp_path, is_killed):
    upload = "read go; seq 1000000 && touch uploaded"
    code = f"subprocess.Popen({upload!r}, shell=True, stdout=worker.pipe)\n"
    with spooled(WORKER + code + is_killed * "os.kill(os.getpid(), 9)", cwd=tmp_path) as process:
        process.wait(60)
        if not is_killed:
            assert process.stdout.read() == b""
        process.stdin.close()
        until((tmp_path / "uploaded").exists)
    if is_killed:
        until(lambda: last_line(tmp_path / "log") == "1000000")


def test_a_workers_log_is_flushed_even_if_no_thread_can_start(tmp_path):
    with patch("threading.Thread.start", side_effect=RuntimeError):
        worker = open_worker_log(tmp_path / "log")
    with closing(worker):
        os.write(worker.pipe, b"kept\n")
        assert flush_logs()
        assert last_line(tmp_path / "log") == "kept"


def test_logs_that_end_or_fail_to_open_leave_no_descriptor_or_thread(tmp_path):
    code = """if True:
    import contextlib, threading, unittest.mock
    def in_use():
        assert spool.flush_logs()
        for thread in threading.enumerate():
            if thread.name == "spool":
                thread.join()
        return len(os.listdir("/proc/self/fd"))
    worker.close()
    before = in_use()
    open_worker_log(pathlib.Path("log")).close()
    for call in "os.open", "os.dup":
        with unittest.mock.patch(call, side_effect=OSError), contextlib.suppress(OSError):
            open_worker_log(pathlib.Path("log"))
    os._exit(in_use() - before)
    """
    with spooled(WORKER + code, cwd=tmp_path) as process:
        assert process.wait(60) == 0

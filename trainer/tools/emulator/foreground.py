"""Runs a command in this process's place, as far as its terminal and its signals can tell.

This process stays only to clean up. The command shares its process group, so Ctrl-Z, pipes and
interactive shells work as usual.
"""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress

import psutil

STOP_SIGNALS = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT}
AWAITED = {*STOP_SIGNALS, signal.SIGUSR1, signal.SIGUSR2, signal.SIGCHLD}
STOP_SECONDS = 60.0
"""The time that a stopped command's other processes get, for example to save a checkpoint."""
PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
WITNESS = """
import signal, sys
for line in sys.stdin:
    print(bool(signal.sigtimedwait({int(line)}, 0.1)), flush=True)
"""
"""A program that says whether it has received a signal too, which then went to the whole group."""


def run(command: Sequence[str]) -> int:
    """Run the command, and return its exit code as a shell would. Raises OSError if it cannot.

    If a signal has stopped the command, none of its processes is left. Otherwise, those that it has
    started in the background continue. The process must have no other thread.
    """
    prctl = ctypes.CDLL(None).prctl
    # torchrun's ranks lead their own sessions, so only adoption finds them after it has died.
    prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    # A shell may have left this process children, such as a `tee` for its output.
    earlier = _children()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    usual = signal.pthread_sigmask(signal.SIG_BLOCK, AWAITED)

    def prepare_child() -> None:
        prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        signal.pthread_sigmask(signal.SIG_SETMASK, usual)

    try:
        with _witness() as witness:
            process = subprocess.Popen(command, preexec_fn=prepare_child, close_fds=False)
            code, was_signaled = _wait_and_forward(process.pid, witness)
        process.returncode = code
        if was_signaled or code < 0:
            _end_orphans(earlier)
    finally:
        while signal.sigtimedwait(AWAITED, 0):
            pass
        signal.pthread_sigmask(signal.SIG_SETMASK, usual)
    return code if code >= 0 else 128 - code


def _witness() -> subprocess.Popen[bytes]:
    """Start `WITNESS`, which inherits the blocked signals, and ends with its input."""
    program = sys.executable, "-I", "-S", "-c", WITNESS
    return subprocess.Popen(program, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE)


def _has_received(witness: subprocess.Popen[bytes], number: int) -> bool:
    assert witness.stdin and witness.stdout
    with suppress(BrokenPipeError):
        witness.stdin.write(b"%d\n" % number)
    return witness.stdout.readline() == b"True\n"


def _wait_and_forward(pid: int, witness: subprocess.Popen[bytes]) -> tuple[int, bool]:
    """Pass signals on until the process ends. Returns its code, and whether it was told to stop."""
    was_signaled = False
    while True:
        number = signal.sigwait(AWAITED)
        if number == signal.SIGCHLD:
            codes = _reap()
            if pid in codes:
                return codes[pid], was_signaled
            continue
        was_signaled |= _asks_to_stop(number)
        # Ctrl-C and `kill -- -GROUP` reach the command too, and a second SIGINT skips a job's save.
        has_it = _has_received(witness, number) and os.getpgid(pid) == os.getpgrp()
        if not has_it:
            os.kill(pid, number)


def _asks_to_stop(number: int) -> bool:
    """Whether it is a stop signal, and this process has not been told to ignore it, as by nohup."""
    return number in STOP_SIGNALS and signal.getsignal(number) is not signal.SIG_IGN


def _reap() -> dict[int, int]:
    """Collect the exit codes of the children that have ended, including the adopted ones."""
    codes = {}
    with suppress(ChildProcessError):
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                break
            codes[pid] = os.waitstatus_to_exitcode(status)
    return codes


def _children() -> set[int]:
    return {child.pid for child in psutil.Process().children()}


def _end_orphans(spared: set[int]) -> None:
    """Send each orphan SIGTERM, and SIGKILL after `STOP_SECONDS` or another stop signal."""
    started = time.monotonic()
    asked: set[int] = set()
    is_patient = True
    has_explained = False
    while orphans := _children() - spared:
        for pid in orphans - asked if is_patient else orphans:
            os.kill(pid, signal.SIGTERM if is_patient else signal.SIGKILL)
        asked |= orphans
        received = signal.sigtimedwait(AWAITED, 0.1)
        _reap()
        seconds = time.monotonic() - started
        if seconds > STOP_SECONDS or (received and _asks_to_stop(received.si_signo)):
            is_patient = False
        elif seconds > 3 and not has_explained:
            has_explained = True
            print("Waiting for the command's other processes. Ctrl-C kills them.", file=sys.stderr)

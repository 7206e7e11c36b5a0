"""Dumps of stacks, which precede the kill of a process that has missed a deadline.

`faulthandler` prints them from a signal handler, so it needs neither the GIL nor a thread that
runs Python. The kernel tells when that handler has returned, which takes milliseconds.
py-spy adds the frames of C++ and CUDA's libraries, where it is installed and may use ptrace.
"""

from __future__ import annotations

import faulthandler
import math
import os
import re
import signal
import subprocess
import sysconfig
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from everstep.elastic.linux.processes import family_of, read_proc
from everstep.health.probes.process import STACKS_BEGIN, STACKS_END, is_stopped

PRINT_STACKS: Final = signal.SIGURG
"""A process without a handler ignores this signal."""
MAX_SECONDS: Final = 0.25
NATIVE_SECONDS: Final = 5.0
"""The further time that py-spy gets, which it needs to read the symbols of torch's libraries."""
_PY_SPY: Final = (
    'PATH=$PATH:$1; command -v py-spy > /dev/null && exec py-spy dump --native --pid "$0"'
)
"""A shell finds and starts the program, because that blocks if the shared storage hangs."""
POLL_SECONDS: Final = 0.002
STDERR: Final = 2
_SCRIPTS: Final = sysconfig.get_path("scripts")
"""Where pip puts py-spy. PATH lacks this folder if the environment was not activated."""


def allow_stack_dumps(log: int = STDERR) -> None:
    """Print all threads' stacks to `log` on request, even if the script redirects its output."""
    faulthandler.register(PRINT_STACKS, os.dup(log))


def die_after(seconds: float) -> None:
    """Have this process print its stacks and die of SIGALRM. A later call moves the deadline."""
    faulthandler.unregister(signal.SIGALRM)
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    faulthandler.register(signal.SIGALRM, STDERR, chain=True)
    signal.alarm(math.ceil(seconds))


def dump_stacks(pid: int, whose: str, log: int = STDERR) -> None:
    """Have a process and its descendants print their stacks, in turn and within `MAX_SECONDS`.

    A rank may be behind a wrapper, or wait for its data loader. `log` is their output, and gets the
    kernel's view of each, which is all that a stopped process or another program can show.
    py-spy may then take `NATIVE_SECONDS` more.
    """
    deadline = time.monotonic() + MAX_SECONDS
    _write(log, f"\n{STACKS_BEGIN}{whose}:")
    thread_counts: dict[int, int] = {}
    for process, threads in family_of(pid):
        thread_counts[process] = len(threads)
        _write(log, _heading(process))
        if thread := next(_responsive(threads), None):
            with suppress(OSError):
                _await_dump(thread, deadline)
        if time.monotonic() >= deadline:
            break
    # A rank has more threads than its worker, its wrapper, a standby or a data loader.
    rank = max(reversed(thread_counts), key=thread_counts.__getitem__, default=None)
    # py-spy cannot read a stopped process.
    if rank is not None and not is_stopped(rank):
        _dump_native(rank, log)
    _write(log, STACKS_END)


def _dump_native(pid: int, log: int) -> None:
    """Write py-spy's stacks of a process, or why it has none. Without py-spy, write nothing."""
    command = "/bin/sh", "-c", _PY_SPY, str(pid), _SCRIPTS
    with suppress(OSError, subprocess.TimeoutExpired):
        spy = subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, errors="replace"
        )
        try:
            output, _ = spy.communicate(timeout=NATIVE_SECONDS)
        except subprocess.TimeoutExpired:
            spy.kill()
            _write(
                log, f"py-spy gave no native stacks within {NATIVE_SECONDS:g} s for process {pid}."
            )
            # The storage may hold even a killed process.
            spy.communicate(timeout=MAX_SECONDS)
            return
        if output:
            # py-spy begins with the command line, which may have secrets.
            stacks = re.sub(rf"(?s)Process {pid}: .*?\n(?=Python v)", "", output, count=1)
            _write(log, f"Native stacks of process {pid}, from py-spy:\n{stacks.rstrip()}")


def _heading(pid: int) -> str:
    status = _status(f"/proc/{pid}")
    function = read_proc(f"/proc/{pid}/wchan")
    where = "" if function in ("", "0") else f" in {function}"
    return f"Process {pid}, child of {status.get('PPid')}, state {status.get('State')}{where}"


def _responsive(threads: list[str]) -> Iterator[str]:
    """Yield the threads that can run the handler. One that the driver or storage holds cannot."""
    for thread in threads:
        status = _status(thread)
        if not _has_signal(status, "SigCgt", default=True):
            return
        is_awake = status.get("State", "").startswith(("R", "S"))
        if is_awake and not _has_signal(status, "SigBlk", default=False):
            yield thread


def _await_dump(thread: str, deadline: float) -> None:
    # Linux prefers the thread whose id it is given.
    os.kill(int(thread.rpartition("/")[2]), PRINT_STACKS)
    # The signal is pending, then for an instant neither, and then blocked while its handler runs.
    quiet_looks = 0
    while quiet_looks < 2 and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
        status = _status(thread)
        is_busy = any(_has_signal(status, it, default=False) for it in ("ShdPnd", "SigBlk"))
        quiet_looks = 0 if is_busy else quiet_looks + 1


def _has_signal(status: dict[str, str], mask: str, *, default: bool) -> bool:
    """Return whether a signal mask has `PRINT_STACKS`, or `default` if a sandbox hides it."""
    if mask not in status:
        return default
    return bool(int(status[mask], 16) >> (PRINT_STACKS - 1) & 1)


def _status(folder: str) -> dict[str, str]:
    fields = (line.partition(":") for line in read_proc(f"{folder}/status").splitlines())
    return {name: value.strip() for name, _, value in fields}


def _write(log: int, line: str) -> None:
    with suppress(OSError):
        os.write(log, f"{line}\n".encode())

"""Keeps a rank and its data loader workers alive when a cluster manager signals the job to end.

Slurm sends SIGTERM to all processes of a job at once, but they are still needed for the last
checkpoint. The handlers only take note. SIG_IGN would be inherited by every program that the
script starts. The script itself must still be able to end its forks with SIGTERM.
"""

from __future__ import annotations

import atexit
import os
import signal
import threading
import time
from contextlib import suppress
from functools import wraps
from multiprocessing.popen_fork import Popen
from pathlib import Path
from typing import Any, Final

import psutil

from everstep.elastic.agent.fork_server import MANAGERS_SIGNALS
from everstep.elastic.linux.processes import has_ended
from everstep.trainer.base import sigterm
from everstep.trainer.hooks.imports import when_imported

GRACE_SECONDS = 10.0
"""How long a terminated fork lives on once its handler has passed the signal to everstep's."""
POLL_SECONDS: Final = 0.1


def outlive_managers_signals() -> None:
    """Install harmless handlers for `MANAGERS_SIGNALS`, in this process and its forks."""
    _let_the_script_terminate_its_forks()
    _do_nothing_on_them()
    when_imported("torch", _protect_data_loaders)


def _let_the_script_terminate_its_forks() -> None:
    plain_signal = signal.signal
    plain_kill = os.kill

    @wraps(plain_signal)
    def set_handler(signalnum: int, handler: Any) -> Any:
        previous = plain_signal(signalnum, handler)
        if signalnum == signal.SIGTERM:
            plain_signal(sigterm.MARK, handler if handler is sigterm.record else signal.SIG_DFL)
        return previous

    @wraps(plain_kill)
    def kill(pid: int, number: int, /) -> None:
        is_futile = number == signal.SIGTERM and _is_protected_fork(pid)
        plain_kill(pid, signal.SIGKILL if is_futile else number)

    def terminate(process: Popen) -> None:
        if process.poll() is not None:
            return
        with suppress(ProcessLookupError, psutil.Error):
            child = psutil.Process(process.pid)
            kill(process.pid, signal.SIGTERM)
            try:
                threading.Thread(target=_kill_if_kept_alive, args=[child], daemon=True).start()
            except RuntimeError:
                # Python starts no threads at its exit, where it waits for the child anyway.
                _kill_if_kept_alive(child)

    signal.signal = set_handler
    os.kill = kill
    Popen.terminate = terminate  # type: ignore[method-assign, assignment]


def _kill_if_kept_alive(child: psutil.Process) -> None:
    """End a fork whose handler leaves the exit to the one before it, which does nothing here.

    Pools, data loaders and Python's exit would otherwise wait for it forever.
    """
    since = time.monotonic()
    with suppress(psutil.Error):
        while not has_ended(f"/proc/{child.pid}"):
            if not _is_protected_fork(child.pid):
                since = time.monotonic()
            elif time.monotonic() >= since + GRACE_SECONDS:
                child.kill()
            time.sleep(POLL_SECONDS)


def _is_protected_fork(pid: int) -> bool:
    """Return whether this is a descendant that only everstep's handler would keep alive."""
    with suppress(OSError, IndexError, psutil.Error):
        caught = Path(f"/proc/{pid}/status").read_bytes().partition(b"SigCgt:")[2].split()[0]
        has_mark = bool(int(caught, 16) & 1 << (sigterm.MARK - 1))
        this = psutil.Process()
        other = psutil.Process(pid)
        # A program in Go catches every signal.
        return has_mark and other.exe() == this.exe() and this in other.parents()
    return False


def _protect_data_loaders() -> None:
    from torch.utils.data._utils import signal_handling

    set_handlers = signal_handling._set_worker_signal_handlers

    def in_a_data_loader() -> None:
        set_handlers()
        _do_nothing_on_them()

    signal_handling._set_worker_signal_handlers = in_a_data_loader
    # torch would raise for each worker of a data loader that is killed at the exit.
    atexit.register(signal.signal, signal.SIGCHLD, signal.SIG_DFL)


def _do_nothing_on_them() -> None:
    for number in MANAGERS_SIGNALS:
        signal.signal(number, sigterm.record)
        signal.siginterrupt(number, False)

"""The child processes of a worker, which end with the worker together with their descendants."""

from __future__ import annotations

import os
import resource
import signal
import traceback
from collections.abc import Callable, Collection
from contextlib import suppress
from multiprocessing import Pipe
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any, NoReturn

import psutil

from everstep.elastic.linux.log_copier import events_of
from everstep.elastic.linux.shared_memory import reap
from everstep.elastic.linux.system_calls import end_with, pidfd_open

WAIT_SECONDS = 0.25


class Child:
    """A forked child process that runs `main`, with a pipe to its parent.

    The child first closes the inherited connections in `others`. `main` receives the child's end of
    the pipe, and `connection` is the parent's end. `sentinel` is a file descriptor that becomes
    readable when the process ends.
    """

    def __init__(self, main: Callable[[Connection], None], others: Collection[Connection]) -> None:
        self.connection, theirs = Pipe()
        parent = os.getpid()
        self.pid = os.fork()

        def run() -> None:
            for inherited in (self.connection, *others):
                inherited.close()
            if end_with(parent):
                main(theirs)

        if self.pid == 0:
            run_and_exit(run)
        theirs.close()
        self.sentinel = pidfd_open(self.pid)
        self.is_killed = False

    @property
    def has_ended(self) -> bool:
        """Whether the process has ended."""
        return bool(events_of(self.sentinel))

    def kill(self) -> None:
        """Kill the process with SIGKILL."""
        self.is_killed = True
        os.kill(self.pid, signal.SIGKILL)

    def join(self) -> int:
        """Wait for the process to end, and return its exit code or the negated signal number."""
        _, status = reap(self.pid, 0)
        os.close(self.sentinel)
        self.connection.close()
        return os.waitstatus_to_exitcode(status)


def run_and_exit(main: Callable[[], None]) -> NoReturn:
    """Call `main`, and end the process at once, with 1 if it raised."""
    status = 1
    try:
        main()
        status = 0
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(status)


def receive(parent: Connection) -> Any:
    """Wait for an object from the parent process, or exit quietly if that has ended."""
    try:
        return parent.recv()
    except EOFError:
        os._exit(0)


def end_orphans(but: Collection[Child], while_waiting: Callable[[], None] = lambda: None) -> None:
    """Kill the data loader workers and checkpoint writers that a dead rank left running.

    The kernel has made them children of this process, which requested that with `adopt_orphans`.
    Until they are gone, `while_waiting` is called every `WAIT_SECONDS`.
    """
    spared = {child.pid for child in but}
    while orphans := _children() - spared:
        for pid in orphans:
            os.kill(pid, signal.SIGKILL)
        for pid in orphans:
            sentinel = pidfd_open(pid)
            while not wait([sentinel], WAIT_SECONDS):
                while_waiting()
            os.close(sentinel)
            reap(pid, 0)


def _children() -> set[int]:
    """Return the children of this process, which has one thread."""
    try:
        return {*map(int, Path("/proc/thread-self/children").read_bytes().split())}
    except FileNotFoundError:
        # This reads the status of every process on the host, while a recovery waits.
        return {child.pid for child in psutil.Process().children()}


def exit_like_child(code: int) -> NoReturn:
    """Exit with the same exit code or signal as the child whose `join` returned `code`."""
    if code < 0:
        # The child has left a core file, if any is wanted.
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        with suppress(OSError):
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)

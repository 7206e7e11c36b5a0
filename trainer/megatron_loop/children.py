"""Processes that a worker forks. They end with it, and take all that they started along."""

from __future__ import annotations

import os
import resource
import select
import signal
import traceback
from collections.abc import Callable, Collection
from contextlib import suppress
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from typing import NoReturn

import psutil

from everstep.elastic.linux.system_calls import end_with, pidfd_open


class Child:
    """A process that closes `others`, and runs `main` with its end of `connection`.

    `sentinel` is a descriptor that becomes readable when the process ends.
    """

    def __init__(self, main: Callable[[Connection], None], others: Collection[Connection]) -> None:
        self.connection, theirs = Pipe()
        parent, self.pid = os.getpid(), os.fork()
        if self.pid == 0:
            status = 1
            try:
                for each in (self.connection, *others):
                    each.close()
                if end_with(parent):
                    main(theirs)
                    status = 0
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(status)
        theirs.close()
        self.sentinel = pidfd_open(self.pid)
        self.is_killed = False

    @property
    def has_ended(self) -> bool:
        """Whether the process has ended."""
        ended = select.poll()
        ended.register(self.sentinel, select.POLLIN)
        return bool(ended.poll(0))

    def kill(self) -> None:
        """Kill it."""
        self.is_killed = True
        os.kill(self.pid, signal.SIGKILL)

    def join(self) -> int:
        """Wait for its end; returns its exit code, or minus the number of a signal."""
        _, status = os.waitpid(self.pid, 0)
        os.close(self.sentinel)
        self.connection.close()
        return os.waitstatus_to_exitcode(status)


def end_orphans(but: Collection[Child]) -> None:
    """End the data loaders and checkpoint writers of a rank that is gone. The kernel has made them
    children of this process, which asked for that with `adopt_orphans`."""
    spared = {child.pid for child in but}
    while orphans := [each.pid for each in psutil.Process().children() if each.pid not in spared]:
        for pid in orphans:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)


def die_alike(code: int) -> NoReturn:
    """End this process as a child ended, whose `join` returned `code`."""
    if code < 0:
        # The child has left a core file, if any is wanted.
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        with suppress(OSError):
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)

"""The duties of a container's init process (PID 1): reaping orphans and handling SIGTERM.

The kernel reparents every orphan in the container to PID 1, such as the children of a killed
worker, a probe or a `kubectl exec` shell. An exited orphan keeps its process ID until its parent
waits for it, and no worker can be forked once the container runs out of IDs. Outside a container,
an agent adopts only its workers' orphans (`elastic.agent.spawn`).

Other code in this process waits for the children that it started as soon as they exit. So a zombie
child that is seen in two consecutive scans is an orphan.

The kernel also drops signals to PID 1 that have no handler. Without a handler, SIGTERM would not
terminate a process that is still waiting for its store.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, suppress

from everstep.elastic.linux.processes import children_of, threads_of
from everstep.elastic.linux.tasks import running
from everstep.elastic.run_files.own_errors import keep_running

LOOK_SECONDS = 1.0


def heed_sigterm() -> None:
    """Make SIGTERM terminate this process even as PID 1, until another handler is installed."""
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        # Exit immediately like any other process, with the shell's exit code for the signal.
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))


def init_duties() -> AbstractAsyncContextManager[object]:
    """Reap orphaned processes during an `async with` block."""
    return running(keep_running("Reaping orphaned processes", _reap_orphans))


async def _reap_orphans() -> None:
    seen: set[int] = set()
    while True:
        await asyncio.sleep(LOOK_SECONDS)
        ended: set[int] = set()
        # The process may be out of file descriptors for a moment.
        with suppress(OSError):
            ended = set(_ended_children())
        for orphan in ended & seen:
            with suppress(ChildProcessError):
                os.waitpid(orphan, os.WNOHANG)
        seen = ended - seen


def _ended_children() -> Iterator[int]:
    """Yield the process IDs of this process's zombie children."""
    # This check is faster than listing the children.
    if _can_reap(os.P_ALL, 0):
        own = os.getpid()
        yield from (it for it in children_of(own, threads_of(own)) if _can_reap(os.P_PID, it))


def _can_reap(kind: int, pid: int) -> bool:
    # In /proc, a process whose main thread has exited looks like a zombie while other threads exit.
    with suppress(ChildProcessError):
        return os.waitid(kind, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
    return False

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
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from everstep.elastic.run_files.own_errors import keep_running

LOOK_SECONDS = 1.0


def heed_sigterm() -> None:
    """Make SIGTERM terminate this process even as PID 1, until another handler is installed."""
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        # Exit immediately like any other process, with the shell's exit code for the signal.
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))


@asynccontextmanager
async def init_duties() -> AsyncIterator[None]:
    """Reap orphaned processes while the block runs."""
    reaping = asyncio.create_task(keep_running("Reaping orphaned processes", _reap_orphans))
    try:
        yield
    finally:
        reaping.cancel()
        await asyncio.gather(reaping, return_exceptions=True)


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
    try:
        # This check is faster than scanning all processes in /proc.
        if os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
            return
    except ChildProcessError:
        return
    for file in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            state, parent = file.read_text(errors="replace").rpartition(")")[2].split()[:2]
            child = int(file.parent.name)
            if state != "Z" or int(parent) != os.getpid():
                continue
            # A process whose main thread has exited looks like a zombie while other threads exit.
            if os.waitid(os.P_PID, child, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None:
                yield child

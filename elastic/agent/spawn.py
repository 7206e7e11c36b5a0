"""Processes that start in milliseconds, outlive their fork server, and cannot outlive their agent.

torch and megatron-core take seconds to import. A fork server (`elastic.agent.fork_server`) imports
them once per launcher and forks every worker from there, so that eight workers cost one import, and
a replacement is running before its generation is planned. Every worker is a child of the agent, as
that module explains, and leads its own process group, so that a signal reaches all that it started.

A fork server may be killed, by the system's out-of-memory killer for example. Workers do not notice
that. `Spawner` makes another one at once, and tells all agents of this process: until the new one
has done its imports, which takes this process no time, nothing is forked.

With multiprocessing's fork server, exit codes and children would be lost with the server. torch
elastic's contexts end all processes of a node when one fails, and start each from scratch.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Self, TypeAlias

from everstep.elastic.agent.events import ForkServerEnded, Notice
from everstep.elastic.linux.system_calls import adopt_orphans, pidfd_open
from everstep.elastic.run_files.output import last_line, open_log
from everstep.health.classify import describe_exit

SHORT_LIFE_SECONDS = 60.0
"""A fork server that ends sooner is followed by the next one only after a pause."""
FIRST_PAUSE_SECONDS = 1.0
LONGEST_PAUSE_SECONDS = 60.0
"""Pauses double up to this."""

ServerEvent: TypeAlias = Notice | ForkServerEnded


class Child:
    """A process that was forked for `connection`, which begins to run ``main(connection,
    *arguments)`` and writes its output to `log`.

    `sentinel` is a descriptor that becomes readable when the process ends. Waits for the process to
    exist; raises EOFError or OSError if there is none, as the fork server ended before.
    """

    def __init__(
        self, connection: Connection, main: Callable[..., None], log: Path, *arguments: Any
    ) -> None:
        self.connection = connection
        self.pid: int = connection.recv()
        self.sentinel = pidfd_open(self.pid)
        # One that ended already is noticed by its sentinel.
        with contextlib.suppress(OSError):
            connection.send(str(log))
            connection.send((main, arguments))

    def kill(self) -> None:
        """SIGKILL to the process, and to its group, which a new one may not lead yet."""
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGKILL)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)

    def join(self) -> int:
        """Wait for its end, once; returns its exit code, or minus the number of a signal."""
        _, status = os.waitpid(self.pid, 0)
        os.close(self.sentinel)
        return os.waitstatus_to_exitcode(status)


def reap_orphans(group: int) -> bool:
    """Reap those that a former child left behind in its process group; returns whether any is left.

    The kernel made them children of this process when their parent ended.
    """
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-group, os.WNOHANG)[0]:
            pass
        return True
    return False


class ForkServer:
    """A fork server that imports the modules `preload`, and writes its output to `log`.

    It ends with the thread that made it, which is to be the main one. Raises OSError if it cannot
    be started.
    """

    def __init__(self, preload: tuple[str, ...], log: Path) -> None:
        # Workers lose their parent, and are to get this process instead.
        adopt_orphans()
        self.control, theirs = socket.socketpair()
        output = open_log(log)
        command = (
            f"import sys; sys.path[:] = {sys.path!r}; "
            "from everstep.elastic.agent.fork_server import main; "
            f"main({theirs.fileno()}, {os.getpid()}, {preload!r})"
        )
        try:
            self._process = subprocess.Popen(
                [sys.executable, "-c", command],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=[theirs.fileno()],
                # The terminal's Ctrl-C must not reach its imports.
                start_new_session=True,
            )
        except OSError:
            self.control.close()
            raise
        finally:
            theirs.close()
            os.close(output)

    @property
    def pid(self) -> int:
        """Its process id."""
        return self._process.pid

    def fork(self) -> Connection:
        """Ask for a process; returns this end of its connection, for a `Child`."""
        ours, theirs = Pipe()
        # If the server is gone, the connection closes, as if it had ended a moment later.
        with theirs, contextlib.suppress(OSError):
            socket.send_fds(self.control, [b"\0"], [theirs.fileno()])
        return ours

    def start(self, main: Callable[..., None], log: Path, *arguments: Any) -> Child:
        """Fork a process and wait for it; at first that takes as long as the imports."""
        return Child(self.fork(), main, log, *arguments)

    def kill(self) -> None:
        """Kill it, unless it ended before."""
        self._process.kill()

    def close(self) -> int:
        """Kill it and wait for its end; returns its exit code, as `Child.join` does."""
        self.kill()
        self.control.close()
        return self._process.wait()


class Spawner:
    """Keeps a fork server running within ``async with``, for all agents of this process."""

    def __init__(self, preload: tuple[str, ...], log: Path) -> None:
        self._preload = preload
        self._log = log
        self._server: ForkServer | None = None
        self._is_ready = False
        self._listeners: list[Callable[[ServerEvent], None]] = []
        self._keeping: asyncio.Task[None]

    async def __aenter__(self) -> Self:
        self._keeping = asyncio.create_task(self._keep())
        return self

    async def __aexit__(self, *_: object) -> None:
        self._keeping.cancel()
        await asyncio.gather(self._keeping, return_exceptions=True)

    def add_listener(self, listener: Callable[[ServerEvent], None]) -> None:
        """Call `listener` when processes can be forked, at once if they can, and when no more."""
        self._listeners.append(listener)
        if self._is_ready:
            listener(Notice.FORK_SERVER_READY)

    def remove_listener(self, listener: Callable[[ServerEvent], None]) -> None:
        """Do not call `listener` any more, if it was added."""
        with contextlib.suppress(ValueError):
            self._listeners.remove(listener)

    def fork(self) -> Connection:
        """`ForkServer.fork`, of the present one. To be called only while it is ready."""
        assert self._server is not None, "no fork server was ever ready"
        return self._server.fork()

    def begin(
        self, connection: Connection, main: Callable[..., None], log: Path, *arguments: Any
    ) -> Child:
        """The process that `fork` asked for, once its connection is readable; see `Child`."""
        return Child(connection, main, log, *arguments)

    def replace_server(self) -> None:
        """Kill the fork server, as it does not do what it is asked to; another one follows."""
        if self._server is not None:
            self._server.kill()

    async def _keep(self) -> None:
        pause = 0.0
        while True:
            began = time.monotonic()
            how = await self._serve()
            for listener in list(self._listeners):
                listener(ForkServerEnded(how))
            if time.monotonic() - began >= SHORT_LIFE_SECONDS:
                pause = 0.0
            await asyncio.sleep(pause)
            pause = min(max(FIRST_PAUSE_SECONDS, 2 * pause), LONGEST_PAUSE_SECONDS)

    async def _serve(self) -> str:
        """Keep one fork server until it ends; returns how it did."""
        try:
            self._server = server = ForkServer(self._preload, self._log)
        except OSError as error:
            return f"it cannot be started: {error}"
        server.control.setblocking(False)
        loop = asyncio.get_running_loop()
        try:
            if await loop.sock_recv(server.control, 1):
                self._is_ready = True
                for listener in list(self._listeners):
                    listener(Notice.FORK_SERVER_READY)
                await loop.sock_recv(server.control, 1)
        except OSError:
            # It ended with requests that it had not read.
            pass
        finally:
            self._is_ready = False
            status = server.close()
        # One that was killed wrote nothing of that.
        reason = f": {last_line(self._log)}" if status > 0 else ""
        return describe_exit(status) + reason

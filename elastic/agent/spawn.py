"""Worker processes that start in milliseconds, survive their fork server, and die with the agent.

torch and megatron-core take seconds to import. A fork server (`elastic.agent.fork_server`) imports
them once per launcher and forks every worker. Eight workers therefore cost one import, and a
replacement worker is running before the recovery is planned. Every worker is a child of the agent
and leads its own Unix process group, so a signal reaches all of its descendants.

A fork server may be killed, for example by the out-of-memory killer. Workers are not affected.
`Spawner` starts a new server at once and notifies all agents in this process. No worker is forked
until the new server has finished its imports, which do not block this process.

The fork server of multiprocessing would lose exit codes and children when it dies. The process
contexts of torch elastic kill all processes of a node when one fails, and start each from scratch.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Self, TypeAlias

from everstep.elastic.agent.events import ForkServerEnded, Notice
from everstep.elastic.agent.fork_server import CALL, FORK, MOVE_OUTPUT, send_output
from everstep.elastic.linux.log_copier import events_of
from everstep.elastic.linux.shared_memory import reap, remove_files_of, why_bus_error
from everstep.elastic.linux.spool import last_line, open_spool, path_of
from everstep.elastic.linux.starting import KILL_SECONDS, started
from everstep.elastic.linux.system_calls import adopt_orphans, memfd_create, pidfd_open
from everstep.elastic.linux.tasks import cancel
from everstep.elastic.linux.threads import in_thread
from everstep.elastic.run_files.output import open_log
from everstep.health.classify import describe_exit

SHORT_LIFE_SECONDS = 60.0
"""A fork server that exits sooner than this is restarted only after a pause."""
FIRST_PAUSE_SECONDS = 1.0
LONGEST_PAUSE_SECONDS = 60.0
"""The limit up to which the pause between fork server restarts doubles."""

ServerEvent: TypeAlias = Notice | ForkServerEnded


class Child:
    """A forked process that runs ``main(connection, *arguments)`` and prints to `output`.

    `sentinel` is a file descriptor that becomes readable when the process exits. The constructor
    waits until the process exists, and raises EOFError or OSError if the fork server died before
    forking it.
    """

    def __init__(
        self, connection: Connection, main: Callable[..., None], output: int, *args: Any
    ) -> None:
        self.connection = connection
        self.pid: int = connection.recv()
        self.sentinel = pidfd_open(self.pid)
        # If the process has already exited, its sentinel reveals that.
        with contextlib.suppress(OSError):
            send_output(connection, output)
            connection.send((main, args))

    def kill(self) -> None:
        """Send SIGKILL to the process and to its process group, which may not exist yet."""
        with contextlib.suppress(ProcessLookupError):
            os.kill(self.pid, signal.SIGKILL)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)

    def join(self) -> int:
        """Wait for the process, once only, and return its exit code or negated signal number."""
        _, status = reap(self.pid, 0)
        os.close(self.sentinel)
        return os.waitstatus_to_exitcode(status)


def reap_orphans(group: int) -> bool:
    """Reap the orphans in a dead child's process group, and return whether any are still running.

    The kernel made the orphans children of this process when their parent exited.
    """
    with contextlib.suppress(ChildProcessError):
        while reap(-group, os.WNOHANG)[0]:
            pass
        return True
    return False


def discard(unused: Connection) -> None:
    """Wait for the process of a `ForkServer.fork` that is not needed, and end it."""
    with contextlib.suppress(EOFError, OSError):
        with unused:
            pid = unused.recv()
        reap(pid, 0)


class ForkServer:
    """A fork server that imports the `preload` modules and writes its output to `log`.

    The server dies with the thread that created it. The constructor raises OSError if the server
    cannot be started.
    """

    def __init__(
        self, preload: tuple[str, ...], log: Path, variables: Mapping[str, str] | None = None
    ) -> None:
        self.answers_due = 1
        """The number of bytes on `control` after which the server is ready."""
        # Workers are orphaned when they start, and this process must become their parent.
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
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=[theirs.fileno()],
                # The terminal's Ctrl-C must not interrupt the server's imports. In a session of its
                # own, Linux would give it as much CPU as the launcher and the read together.
                process_group=0,
            )
        except OSError:
            self.control.close()
            raise
        finally:
            theirs.close()
            os.close(output)

    @property
    def pid(self) -> int:
        """The process id of the fork server."""
        return self._process.pid

    @property
    def has_ended(self) -> bool:
        """Whether the server has exited."""
        return bool(events_of(self.control.fileno()) & select.POLLHUP)

    def call(self, function: Callable[[], None]) -> None:
        """Have the server call `function` before it forks again. This does not wait."""
        with Connection(memfd_create("call")) as file:
            file.send(function)
            os.lseek(file.fileno(), 0, os.SEEK_SET)
            self._request(CALL, file.fileno())

    def move_output(self, output: int) -> None:
        """Have a server whose log is in memory move that to `output`."""
        self._request(MOVE_OUTPUT, output)

    def _request(self, request: bytes, descriptor: int) -> None:
        self.answers_due += request != FORK
        # If the server is dead, it is as if it had died a moment later.
        with contextlib.suppress(OSError):
            socket.send_fds(self.control, [request], [descriptor])

    def fork(self) -> Connection:
        """Request a process, and return the connection from which to create its `Child`."""
        ours, theirs = Pipe()
        with theirs:
            self._request(FORK, theirs.fileno())
        return ours

    def start(self, main: Callable[..., None], log: Path, *args: Any) -> Child:
        """Fork a process that runs `main`, and wait until that process exists.

        The first call also waits for the fork server to import its preloaded modules.
        """
        with os.fdopen(open_log(log), "wb") as output:
            return Child(self.fork(), main, output.fileno(), *args)

    def kill(self) -> None:
        """Kill the fork server if it is still running."""
        self._process.kill()

    def abandon(self) -> None:
        """Close the fork server without waiting for it, since storage may hold it."""
        self.kill()
        threading.Thread(target=self.close, daemon=True).start()

    def close(self) -> int:
        """Kill the fork server, wait for it, and return its exit code as `Child.join` does."""
        self.kill()
        self.control.close()
        status = self._process.wait()
        remove_files_of(self.pid)
        return status


EarlyServer: TypeAlias = Callable[[int], ForkServer | None]
"""Returns a server that was started in advance, if one is left, and gives it a log's descriptor."""


class Spawner:
    """An async context manager that keeps a fork server running for all agents of this process."""

    def __init__(
        self, preload: tuple[str, ...], log: Path, early: EarlyServer | None = None
    ) -> None:
        self._preload = preload
        self._early = early
        self._log = log
        self._server: ForkServer | None = None
        self._is_ready = False
        self._listeners: list[Callable[[ServerEvent], None]] = []
        self._keeping: asyncio.Task[None]

    async def __aenter__(self) -> Self:
        self._keeping = asyncio.create_task(self._keep())
        return self

    async def __aexit__(self, *_: object) -> None:
        await cancel(self._keeping)

    def add_listener(self, listener: Callable[[ServerEvent], None]) -> None:
        """Call `listener` when a fork server becomes ready or exits, and now if one is ready."""
        self._listeners.append(listener)
        if self._is_ready:
            listener(Notice.FORK_SERVER_READY)

    def remove_listener(self, listener: Callable[[ServerEvent], None]) -> None:
        """Remove `listener` if it was added."""
        with contextlib.suppress(ValueError):
            self._listeners.remove(listener)

    def fork(self) -> Connection:
        """Request a process from the current fork server, which must be ready."""
        assert self._server is not None, "no fork server was ever ready"
        return self._server.fork()

    def begin(
        self, connection: Connection, main: Callable[..., None], output: int, *args: Any
    ) -> Child:
        """Run `main` in a process that the fork server has just forked.

        `connection` is the connection to that process, as returned by `fork`. It must already be
        readable.
        """
        return Child(connection, main, output, *args)

    def replace_server(self) -> None:
        """Kill an unresponsive fork server, so that a new one is started."""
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
        """Run one fork server until it exits, and return a description of how it exited."""
        with contextlib.ExitStack() as held:
            try:
                output = open_spool(self._log)
                held.callback(os.close, output)
                self._server = await started(self._start_server, output)
            except Exception as error:
                return f"the fork server could not be started: {error}"
            status = await self._until_exit(self._server)
            # A server that was killed by a signal has not logged a reason.
            reason = last_line(path_of(output)) if status > 0 else why_bus_error(status)
            return ": ".join(filter(None, (describe_exit(status), reason)))

    def _start_server(self, output: int) -> ForkServer:
        early = self._early(output) if self._early else None
        return early or ForkServer(self._preload, path_of(output))

    async def _until_exit(self, server: ForkServer) -> int:
        server.control.setblocking(False)
        loop = asyncio.get_running_loop()
        try:
            while server.answers_due and await loop.sock_recv(server.control, 1):
                server.answers_due -= 1
            if not server.answers_due:
                self._is_ready = True
                for listener in list(self._listeners):
                    listener(Notice.FORK_SERVER_READY)
                await loop.sock_recv(server.control, 1)
        except OSError:
            # The server exited with unread requests.
            pass
        finally:
            self._is_ready = False
            status = await _closed(server)
        return status


async def _closed(server: ForkServer) -> int:
    """Close a server, but do not wait for one in a file system's call that SIGKILL cannot end."""
    try:
        return await asyncio.wait_for(in_thread(server.close), KILL_SECONDS)
    except (TimeoutError, RuntimeError):
        server.kill()
        return -signal.SIGKILL

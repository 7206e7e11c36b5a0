"""The fork server, the process from which an agent's workers are forked.

The server imports the modules that workers need, which takes seconds. It then forks one worker for
each connection that it receives. It never starts a thread or touches a GPU.

A worker must outlive the server, but must die at once with its agent, even if it is stopped or
stuck in a collective. Only the kernel can guarantee that, and only for child processes
(PR_SET_PDEATHSIG). Each worker therefore becomes a child of the agent. The server forks an
intermediate process, which forks the worker and exits. The kernel then reparents the worker to the
agent, which is a subreaper (PR_SET_CHILD_SUBREAPER). The agent thus gets its workers' exit codes
even if the server has died.

The new worker writes its process id to the connection, and then reads the function to run from it.
A worker therefore does nothing before the agent knows about it. If the connection closes before the
id arrives, no worker exists or will exist for that connection.

A server may start before its job is known. It is then brought up to date by further requests, each
of which it answers with a byte, as it does its start.
"""

from __future__ import annotations

import gc
import importlib
import os
import resource
import select
import signal
import socket
import sys
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any, NoReturn

from everstep.elastic.linux.shared_memory import reap, unregister_forks
from everstep.elastic.linux.spool import path_of
from everstep.elastic.linux.system_calls import end_with, pidfd_open
from everstep.elastic.run_files.output import print_to, survive_lost_output

MANAGERS_SIGNALS = (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
"""The signals with which cluster managers ask a job to end, often sent to all of its processes."""
FORK = b"\0"
CALL = b"\1"
MOVE_OUTPUT = b"\2"
"""The requests. They come with a connection, a file that holds a function, and a log."""


@dataclass(frozen=True, slots=True)
class Changes:
    """What a process has not inherited, because it was started early. None removes a variable."""

    variables: Mapping[str, str | None]
    open_files: int

    @classmethod
    def of(cls, variables: Mapping[str, str | None]) -> Changes:
        """Return these `variables` with this process's limit."""
        return cls(variables, resource.getrlimit(resource.RLIMIT_NOFILE)[0])

    def apply(self) -> None:
        """Make the changes in this process."""
        # An import may have chosen limits of its own.
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(max(soft, self.open_files), hard), hard))
        for name, value in self.variables.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


def leave_signals_to_parent() -> None:
    """Ignore the cluster manager's signals (`MANAGERS_SIGNALS`) in this process and its children.

    The workers thus survive these signals, and the job can still save a checkpoint.
    """
    for number in MANAGERS_SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def main(control: int, agent: int, preload: Sequence[str]) -> NoReturn:
    """Import the `preload` modules, send a byte over the socket `control`, and then fork workers.

    The server exits when `control` is closed or the process `agent` dies, even during the imports.
    """
    leave_signals_to_parent()
    unregister_forks()
    if not end_with(agent):
        os._exit(1)
    # Imported objects are never garbage. Scanning them takes a quarter of the import time. In a
    # worker, a scan would delay a step by a third of a second and copy every page.
    gc.disable()
    for name in preload:
        try:
            importlib.import_module(name)
        except Exception:
            # A worker that needs the module fails in the same way, and logs the reason itself.
            traceback.print_exc()
    gc.freeze()
    gc.enable()
    status = 1
    try:
        requests = socket.socket(fileno=control)
        requests.sendall(b"\0")
        while (received := socket.recv_fds(requests, 1, 1))[1]:
            request, (descriptor,), *_ = received
            if request == FORK:
                _fork(requests, descriptor, agent)
                continue
            if request == CALL:
                _call(descriptor)
            else:
                _move_output(descriptor)
            requests.sendall(b"\0")
        status = 0
    except SystemExit:
        pass
    except BaseException:
        # An agent is waiting for a worker, and the next server may be able to fork it.
        traceback.print_exc()
    finally:
        # Python's normal shutdown takes seconds once torch is imported.
        os._exit(status)


def _call(descriptor: int) -> None:
    with Connection(descriptor) as file:
        function = file.recv()
    function()
    # Each worker would print again what is left in the buffer.
    sys.stdout.flush()
    gc.freeze()


def _move_output(output: int) -> None:
    """Print to `output` from now on, and add what this process has printed to memory so far."""
    # An import may have put a pipe there, whose read would never end.
    earlier = path_of(1).read_bytes() if path_of(1).is_file() else b""
    print_to(output)
    with suppress(OSError):
        os.write(1, earlier)


def _fork(requests: socket.socket, descriptor: int, agent: int) -> None:
    """Fork a worker process for a connection that the agent has sent to the fork server.

    Raises OSError if the fork fails, or SystemExit if the intermediate process has already printed
    the error.
    """
    between = os.fork()
    if between == 0:
        requests.close()
        _fork_worker(descriptor, agent)
    os.close(descriptor)
    _, status = reap(between, 0)
    if os.WIFSIGNALED(status):
        raise ChildProcessError("The intermediate process was killed before it forked the worker.")
    if status != 0:
        raise SystemExit


def _fork_worker(descriptor: int, agent: int) -> NoReturn:
    """Fork the worker from the intermediate process, and exit."""
    status = 1
    try:
        os.set_inheritable(descriptor, False)
        between = pidfd_open(os.getpid())
        if os.fork() == 0:
            _be_worker(Connection(descriptor), between, agent)
        status = 0
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(status)


def _be_worker(connection: Connection, between: int, agent: int) -> NoReturn:
    """Become a child of the agent, and run the function that the agent sends."""
    status = 1
    try:
        select.select([between], [], [])
        os.close(between)
        os.setsid()
        if end_with(agent):
            connection.send(os.getpid())
            status = _serve(connection)
    except (EOFError, ConnectionError):
        # The agent closed the connection because it does not need this worker any more.
        pass
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(status)


def _serve(connection: Connection) -> int:
    """Take a log and a function from the agent, and return its exit code. Raises EOFError."""
    output = receive_output(connection)
    print_to(output)
    survive_lost_output()
    return _run(connection)


def send_output(connection: Connection, output: int) -> None:
    """Send the descriptor to which a process is to print. Raises OSError."""
    with socket.socket(fileno=os.dup(connection.fileno())) as carrier:
        carrier.setblocking(True)  # A default timeout would change the connection too.
        socket.send_fds(carrier, [b"\0"], [output])


def receive_output(connection: Connection) -> int:
    """Return the descriptor to which this process is to print. Raises EOFError."""
    with socket.socket(fileno=os.dup(connection.fileno())) as carrier:
        carrier.setblocking(True)
        descriptors = socket.recv_fds(carrier, 1, 1)[1]
    if not descriptors:
        raise EOFError
    return descriptors[0]


def _run(connection: Connection) -> int:
    """Run the function that the agent sends over `connection`, and return the exit code."""
    # The terminal's Ctrl-C is for the launcher, which stops its workers itself.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        main: Callable[..., None]
        arguments: tuple[Any, ...]
        main, arguments = connection.recv()
        main(connection, *arguments)
    except SystemExit as exit:
        return exit.code if isinstance(exit.code, int) else int(exit.code is not None)
    except BaseException:
        traceback.print_exc()
        return 1
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
    return 0

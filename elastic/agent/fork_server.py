"""The fork server of an agent: the process from which its workers are forked.

It imports what they need, which takes seconds, and then forks one for each connection that it is
sent. Nothing in it has started a thread or touched an accelerator.

A worker must outlive the server, and must end with its agent, at once, even if it is stopped or
stuck in a collective. Only the kernel can do that, and it does it for children (PR_SET_PDEATHSIG).
So a worker becomes a child of the agent: the server forks a process that forks the worker and ends,
and the kernel gives an orphan to the nearest ancestor that asks for orphans, which the agent does
(PR_SET_CHILD_SUBREAPER). An agent thus learns the exit codes of its own children, whatever became
of the server.

Then the worker writes its process id to the connection, and reads from there what it is to run: it
does nothing before the agent knows it. If the connection closes before that, there is no worker,
and there will be none.
"""

from __future__ import annotations

import gc
import importlib
import os
import select
import signal
import socket
import sys
import traceback
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NoReturn

from everstep.elastic.linux.system_calls import end_with, pidfd_open
from everstep.elastic.run_files.output import open_log, survive_lost_output

MANAGERS_SIGNALS = (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
"""With these a cluster manager asks a job to end, often in all of its processes at once."""


def leave_signals_to_parent() -> None:
    """Ignore them, here and in all that is started from here: the job is still to be saved."""
    for number in MANAGERS_SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def main(control: int, agent: int, preload: Sequence[str]) -> NoReturn:
    """Import the modules `preload`, send a byte over the socket `control`, and fork from then on.

    Ends with the process `agent`, also while it imports, and when `control` is closed.
    """
    leave_signals_to_parent()
    if not end_with(agent):
        os._exit(1)
    # What is imported stays. Searching it for garbage takes a quarter of the imports' time; in a
    # worker it would hold a step up for a third of a second, and copy every page.
    gc.disable()
    for name in preload:
        try:
            importlib.import_module(name)
        except Exception:
            # A worker that needs it fails in the same way, and its own log has the reason.
            traceback.print_exc()
    gc.freeze()
    gc.enable()
    status = 1
    try:
        requests = socket.socket(fileno=control)
        requests.sendall(b"\0")
        while (received := socket.recv_fds(requests, 1, 1))[1]:
            _fork(requests, received[1][0], agent)
        status = 0
    except SystemExit:
        pass
    except BaseException:
        # Somebody waits for a process, and the next server may be able to fork it.
        traceback.print_exc()
    finally:
        # Python takes seconds for its own way out once torch is imported.
        os._exit(status)


def _fork(requests: socket.socket, descriptor: int, agent: int) -> None:
    """Fork a worker for a connection. Raises OSError if that is not possible, and SystemExit if the
    process in between has said why it is not."""
    between = os.fork()
    if between == 0:
        requests.close()
        _fork_worker(descriptor, agent)
    os.close(descriptor)
    _, status = os.waitpid(between, 0)
    if os.WIFSIGNALED(status):
        raise ChildProcessError("a process was killed before it had forked the worker")
    if status != 0:
        raise SystemExit


def _fork_worker(descriptor: int, agent: int) -> NoReturn:
    """In the process in between: fork the worker, and end."""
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
    """Become a child of the agent, and run what it sends."""
    status = 1
    try:
        select.select([between], [], [])
        os.close(between)
        os.setsid()
        if end_with(agent):
            connection.send(os.getpid())
            output = open_log(Path(connection.recv()))
            os.dup2(output, 1)
            os.dup2(output, 2)
            os.close(output)
            survive_lost_output()
            status = _run(connection)
    except (EOFError, ConnectionError):
        # The agent lost its interest, and closed the connection.
        pass
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(status)


def _run(connection: Connection) -> int:
    """Run ``main(connection, *arguments)``, as received; returns the exit code."""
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

"""Starts a process without blocking the event loop.

`subprocess.Popen` waits until its child has closed the inherited files and loaded its program, and
either may be on storage that hangs.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import Protocol, TypeVar

from everstep.elastic.linux.system_calls import pidfd_open

KILL_SECONDS = 10.0
"""The longest wait for a killed process, which a file system that hangs can keep alive."""


class _Process(Protocol):
    @property
    def pid(self) -> int: ...

    def kill(self) -> None: ...


Process = TypeVar("Process", bound=_Process)


async def started(start: Callable[[int], Process], output: int) -> Process:
    """Call `start` in a thread, with a copy of the descriptor `output`, and return its process.

    If this call is canceled, the process is killed as soon as it exists. Raises OSError.
    """
    future: Future[Process] = Future()
    future.set_running_or_notify_cancel()
    copy = os.dup(output)

    def run() -> None:
        try:
            process = start(copy)
        except Exception as error:
            future.set_exception(error)
            return
        finally:
            os.close(copy)
        future.set_result(process)
        # A child that is to die with its parent dies with the thread that has started it.
        with suppress(ChildProcessError):
            os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)

    def discard(done: Future[Process]) -> None:
        if done.exception() is None:
            done.result().kill()

    try:
        threading.Thread(target=run, name="starter", daemon=True).start()
    except RuntimeError as error:
        os.close(copy)
        raise OSError(str(error)) from error
    try:
        return await asyncio.wrap_future(future)
    except asyncio.CancelledError:
        future.add_done_callback(discard)
        raise


async def until_exit(pid: int, *readable: int) -> None:
    """Wait until a process has exited, or one of the descriptors is `readable`."""
    loop = asyncio.get_running_loop()
    happened = asyncio.Event()
    end = pidfd_open(pid)
    try:
        for descriptor in (*readable, end):
            loop.add_reader(descriptor, happened.set)
        await happened.wait()
    finally:
        for descriptor in (*readable, end):
            loop.remove_reader(descriptor)
        os.close(end)

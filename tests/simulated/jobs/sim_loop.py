"""The event loop of a simulated process: asyncio in virtual time.

Product code that is made of coroutines runs on it unchanged. Whatever is ready runs at the same
time, or when a stopped process runs again; timers are the process's. A process that died runs
nothing more.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any

from clock import Action, Clock
from sim_clocks import SimClocks
from sim_disk import SimDisk
from sim_process import Process


class SimLoop(asyncio.AbstractEventLoop):
    """Runs the coroutine `main`, and what it starts, in `process`; `clocks` are its host's.

    What it runs in threads takes as long as `disk` says; without one it takes no time.
    """

    def __init__(
        self,
        clock: Clock,
        clocks: SimClocks,
        process: Process,
        main: Coroutine[Any, Any, None],
        disk: SimDisk | None = None,
    ) -> None:
        self._disk = disk
        self._clock = clock
        self._clocks = clocks
        self._process = process
        self._ready: deque[asyncio.Handle] = deque()
        self._is_due = False
        self._main = self.create_task(main)

    def close(self) -> None:
        """Unwind what the process was in the middle of: it is dead, so nobody notices."""
        assert self._process.dead, self._process.name
        self._main.cancel()
        self._run_ready()

    def time(self) -> float:
        return self._clocks.monotonic()

    def get_debug(self) -> bool:
        return False

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        return asyncio.Task(coro, loop=self, **options)

    def call_soon(self, callback: Action, *args: Any, context: Any = None) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        if not self._is_due:
            self._is_due = True
            self._process.after(0.0, self._run_ready)
        return handle

    call_soon_threadsafe = call_soon

    def call_later(
        self, delay: float, callback: Action, *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(self.time() + delay, callback, args, self, context)
        self._process.after(delay, self._fire, handle)
        return handle

    def call_at(
        self, when: float, callback: Action, *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        return self.call_later(max(0.0, when - self.time()), callback, *args, context=context)

    def run_in_executor(
        self, executor: Any, func: Callable[..., Any], *args: Any
    ) -> asyncio.Future[Any]:
        done = self.create_future()
        seconds = self._disk.seconds() if self._disk is not None else 0.0
        if seconds:
            self._process.after(seconds, self._execute, done, func, args)
        else:
            self._execute(done, func, args)
        return done

    def _execute(
        self, done: asyncio.Future[Any], func: Callable[..., Any], args: tuple[Any, ...]
    ) -> None:
        try:
            resolve, result = done.set_result, func(*args)
        except Exception as error:
            resolve, result = done.set_exception, error
        if not done.cancelled():
            resolve(result)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if isinstance(error := context.get("exception"), Exception):
            self._clock.fail(error)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """It is asked when its time comes."""

    def _fire(self, handle: asyncio.TimerHandle) -> None:
        self._ready.append(handle)
        self._run_ready()

    def _run_ready(self) -> None:
        self._is_due = True
        asyncio._set_running_loop(self)
        try:
            while self._ready:
                handle = self._ready.popleft()
                if not handle.cancelled():
                    handle._run()
        finally:
            asyncio._set_running_loop(None)
            self._is_due = False

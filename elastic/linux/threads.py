"""Threads for calls that may never return, such as those of a file system that hangs."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import Executor, Future, wait
from contextlib import closing, contextmanager
from typing import Any, TypeVar

Result = TypeVar("Result")
Beats = Generator[None, None, None]
"""Keeps a heartbeat file fresh, and yields wherever it pauses."""


def start_thread(name: str, work: Callable[..., object], *args: object) -> threading.Thread:
    """Run `work` in a thread that does not keep the process from ending."""
    thread = threading.Thread(target=work, name=name, args=args, daemon=True)
    thread.start()
    return thread


class Threads(Executor):
    """An executor that runs each call in its own daemon thread.

    The event loop's default executor would wait for a hung call when the process exits.
    """

    def submit(self, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Start the call in a new thread, and return its future."""
        future: Future[Any] = Future()
        # Nobody can cancel a call that has begun.
        future.set_running_or_notify_cancel()

        def run() -> None:
            try:
                result = call(*args, **kwargs)
            except BaseException as error:
                future.set_exception(error)
            else:
                future.set_result(result)

        threading.Thread(target=run, name="files", daemon=True).start()
        return future


def in_thread(call: Callable[..., Result], *args: object) -> asyncio.Future[Result]:
    """Start a call that may hang, without blocking the event loop or its default executor."""
    return asyncio.get_running_loop().run_in_executor(Threads(), call, *args)


@contextmanager
def heartbeat(name: str, beats: Beats, seconds: float, join_seconds: float = 0.0) -> Iterator[None]:
    """Run `beats` in a thread during a `with` block, and pause for `seconds` at each yield.

    The file system may hang, so the block's end waits for the thread only up to `join_seconds`.
    """
    is_over = threading.Event()

    def run() -> None:
        with closing(beats):
            for _ in beats:
                if is_over.wait(seconds):
                    break

    thread = start_thread(name, run)
    try:
        yield
    finally:
        is_over.set()
        thread.join(join_seconds)


class OptionalCalls:
    """Calls whose results are wanted at once or not at all. A stall costs `seconds` only once."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._last: Future[Any] | None = None

    def run(self, call: Callable[..., Result], *args: object) -> Result | None:
        """Return the call's result, or None if it is late. While one hangs, no other is made."""
        if self._last is not None and not self._last.done():
            return None
        self._last = Threads().submit(call, *args)
        return self._last.result() if wait([self._last], self._seconds).done else None

"""Threads for calls that may never return, such as those of a file system that hangs."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import Any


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

"""The order to leave a plan at once, which ends a rank's votes and waits.

It must come before `keeper.stop`, which ends the waits for the GPU and for the TCPStore.
"""

from __future__ import annotations

import ctypes
import threading
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, InvalidStateError, wait
from contextlib import suppress
from typing import Any, Final, NoReturn, TypeVar

from everstep.trainer.base.errors import Interrupted

T = TypeVar("T")
REVOKED: Final = ctypes.c_bool()
"""Set without the GIL as the worker ends a blocked rank's collectives (`revocation`). The order to
leave may then still be unread."""


class Interruption:
    """Whether a rank must leave its present plan. Any thread may call the methods."""

    def __init__(self) -> None:
        self._came: Future[Any] = Future()
        self._is_set = False

    @property
    def has_come(self) -> bool:
        """Whether the rank was interrupted."""
        return self._is_set or REVOKED.value

    def set(self) -> None:
        """Interrupt the rank, unless that has been done."""
        self._is_set = True
        with suppress(InvalidStateError):
            self._came.set_result(None)

    def then(self, callback: Callable[[], object]) -> None:
        """Call `callback` at the interruption, or now if that has come. It must not block."""
        self._came.add_done_callback(lambda _: callback())

    def check(self) -> None:
        """Raise Interrupted if the rank was interrupted."""
        if self.has_come:
            raise Interrupted

    def wait(self, *futures: Future[Any], seconds: float | None = None) -> None:
        """Wait until one of `futures` is done, `seconds` have passed or the rank is interrupted."""
        wait([self._came, *futures], seconds, FIRST_COMPLETED)

    def result(self, future: Future[T]) -> T:
        """Wait for the result of a future. Raises Interrupted."""
        if not future.done():
            self.wait(future)
        self.check()
        return future.result()

    def stand_by(self) -> NoReturn:
        """Wait until the rank is killed, or raise Interrupted once it is interrupted."""
        self.wait()
        raise Interrupted


def in_background(work: Callable[[], T], name: str) -> Future[T]:
    """Start `work` in a thread that can be left behind if it never ends."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, name=name, daemon=True).start()
    return future

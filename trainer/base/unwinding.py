"""The check before an exception of everstep's making passes through the script's frames.

Only the rank knows what to do instead of unwinding, so it provides the check.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NoReturn

_checks: dict[tuple[int, int], Callable[[BaseException], None]] = {}
"""The check by process and thread, because the script's frames are on only one stack."""


@contextmanager
def checked_by(function: Callable[[BaseException], None]) -> Iterator[None]:
    """Make `function` this thread's check. It may raise another exception, or never return."""
    _checks[_here()] = function
    try:
        yield
    finally:
        _checks.clear()


def check(error: BaseException) -> None:
    """Return only if `error` may pass through the callers."""
    if function := _checks.get(_here()):
        function(error)


def leave(error: BaseException) -> NoReturn:
    """Raise `error` once it has passed the check."""
    check(error)
    raise error


def _here() -> tuple[int, int]:
    return os.getpid(), threading.get_ident()

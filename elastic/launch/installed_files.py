"""Keeps Python itself from making an event loop wait for the files of its installation.

Those may be on shared storage, as may the working directory.
"""

from __future__ import annotations

import asyncio
import linecache
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from importlib import import_module
from typing import Any

from everstep.elastic.linux.threads import OptionalCalls

SOURCE_SECONDS = 0.1
"""The time after which an event loop's traceback or warning does without source lines."""
LATE_IMPORTS = (
    "_suggestions",
    "ast",
    "concurrent.futures.thread",
    "encodings.idna",
    "tokenize",
    "tracemalloc",
    "unicodedata",
)
"""What the standard library imports only for its first host name, thread, warning or traceback."""


@cache
def avoid_installed_files() -> None:
    """Prepare this process, before it joins a job."""
    for name in LATE_IMPORTS:
        with suppress(ImportError):
            import_module(name)
    for name in "checkcache", "updatecache":
        setattr(linecache, name, _optional_in_loops(getattr(linecache, name)))


def _optional_in_loops(read: Callable[..., object]) -> Callable[..., object]:
    calls = OptionalCalls(SOURCE_SECONDS)

    def guarded(*args: Any, **kwargs: Any) -> object:
        if asyncio._get_running_loop() is None:
            return read(*args, **kwargs)
        # The error that is being shown may be that no thread can start.
        with suppress(RuntimeError):
            return calls.run(lambda: read(*args, **kwargs)) or []
        return []

    return guarded

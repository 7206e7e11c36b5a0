"""Runs Python's garbage collector at the same steps on all ranks.

Python would collect at a different moment on each rank, and all other ranks would wait for it in
the next collective. The larger the job, the more steps would be delayed. A recovery creates many
objects, so it would be delayed too.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager

FULL_COLLECTION_STEPS = 100


@contextmanager
def manual_collection() -> Iterator[Callable[[int], None]]:
    """Turn automatic collection off, and yield a function to call with the completed step count.

    Nothing is collected if the user's code has turned the collector off.
    """
    was_enabled = gc.isenabled()

    def collect(steps: int) -> None:
        # A reference cycle may hold GPU memory, so the few young objects are collected every step.
        if was_enabled:
            gc.collect(1 if steps % FULL_COLLECTION_STEPS else 2)

    gc.disable()
    try:
        yield collect
    finally:
        if was_enabled:
            gc.enable()

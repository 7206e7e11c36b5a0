"""Detects a rank's waits for its data loader, in the class that Megatron wraps every loader in."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

PRIVATE = ("megatron.core.rerun_state_machine:RerunDataIterator.__next__",)


def install(reading: Callable[[], AbstractContextManager[None]]) -> None:
    """Enter the context `reading` for each read of a microbatch, in training and in evaluation."""
    from megatron.core.rerun_state_machine import RerunDataIterator

    read = RerunDataIterator.__next__

    def watched(iterator: Any) -> Any:
        with reading():
            return read(iterator)

    RerunDataIterator.__next__ = watched

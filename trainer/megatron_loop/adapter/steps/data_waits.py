"""Detects when a rank waits for its data loader, by wrapping Megatron's `RerunDataIterator`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

PRIVATE = ("megatron.core.rerun_state_machine:RerunDataIterator.__next__",)


def install(reading: Callable[[], AbstractContextManager[None]]) -> None:
    """Make Megatron read every microbatch inside `with reading():`, in training and evaluation."""
    from megatron.core.rerun_state_machine import RerunDataIterator

    read = RerunDataIterator.__next__

    def watched(iterator: Any) -> Any:
        with reading():
            return read(iterator)

    RerunDataIterator.__next__ = watched

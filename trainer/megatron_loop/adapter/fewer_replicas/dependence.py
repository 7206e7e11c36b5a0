"""Follows the results of collectives through a loss function, to see whether its loss uses them.

Autograd cannot tell, because a count of tokens scales the gradient without having one itself.

A collective for the log is fine if the loss is computed before its result is read with `.item()` or
the like. A result that reaches only a later step, or a later microbatch as a Python number, is
missed.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, Final

import torch
from torch.multiprocessing.reductions import StorageWeakRef
from torch.overrides import TorchFunctionMode

_TO_PYTHON: Final = re.compile(
    "item|tolist|numpy|equal|allclose|is_nonzero|__(bool|int|float|index|array|contains)__"
)
_IN_PLACE: Final = re.compile(r".*[^_]_|__(set|setitem|i(add|sub|mul|\w*div|mod|pow|and|x?or))__")


class Dependence(TorchFunctionMode):
    """While it is entered, whatever torch computes from a marked tensor gets the same mark."""

    def __init__(self) -> None:
        self.marks: dict[StorageWeakRef, str] = {}
        self.in_python = ""
        """The mark of a value that has become a Python object, which any later result may use."""

    def mark(self, tensors: object, mark: str) -> None:
        """Mark some tensors, with all their views."""
        self.marks.update(dict.fromkeys(storages_of(tensors), mark))

    def mark_of(self, tensors: object) -> str:
        """Return the mark of any of the tensors, or ""."""
        return next((self.marks[it] for it in storages_of(tensors) if it in self.marks), "")

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        named = kwargs or {}
        name = getattr(func, "__name__", "")
        inputs = [args, list(named.values())]
        result = func(*args, **named)
        if mark := self.mark_of(inputs) or self.in_python:
            # A view of an input has no new values.
            self.marks.update(dict.fromkeys(storages_of(result) - storages_of(inputs), mark))
            self.mark(args[:1] if _IN_PLACE.fullmatch(name) else named.get("out"), mark)
            if _TO_PYTHON.fullmatch(name):
                self.in_python = mark
        return result


def storages_of(value: object) -> set[StorageWeakRef]:
    """Return the memory of a tensor, or of those in nested lists, without keeping it alive."""
    if isinstance(value, list | tuple):
        return {storage for part in value for storage in storages_of(part)}
    if isinstance(value, torch.Tensor) and value.layout == torch.strided:
        return {StorageWeakRef(value.untyped_storage())}
    return set()

"""Kernels that the emulator does not have.

Transformer Engine imports many kernels by name that Megatron hardly ever calls. So asking for one
succeeds, and only calling it fails.
"""

from __future__ import annotations

import types
from typing import NoReturn


def refuse(what: str) -> NoReturn:
    raise NotImplementedError(f"The emulator's Transformer Engine has no {what}.")


class Kernel:
    """Fails when it is called like a compiled function, or launched like a Triton kernel."""

    def __init__(self, name: str) -> None:
        self.__name__ = name

    def __getitem__(self, grid: object) -> Kernel:
        return self

    def __call__(self, *args: object, **kwargs: object) -> NoReturn:
        refuse(self.__name__)


def attribute(name: str) -> Kernel:
    """Serve as a module's `__getattr__`. Names such as `__path__` are Python's, not kernels."""
    if name.startswith("__"):
        raise AttributeError(name)
    return Kernel(name)


def module(name: str) -> types.ModuleType:
    """A module in which every kernel is absent."""
    empty = types.ModuleType(name)
    vars(empty).update(__getattr__=attribute)
    return empty

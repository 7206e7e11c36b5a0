"""Kernels that the emulator does not have.

Transformer Engine imports many kernels by name that no test ever calls. So asking for one succeeds,
and only calling it fails.
"""

import types


def refuse(what):
    raise NotImplementedError(f"The emulator's Transformer Engine has no {what}.")


class Kernel:
    """Fails when it is called like a compiled function, or launched like a Triton kernel."""

    def __init__(self, name):
        self.__name__ = name

    def __getitem__(self, grid):
        return self

    def __call__(self, *args, **kwargs):
        refuse(self.__name__)


def attribute(name):
    """Serve as a module's `__getattr__`. Names such as `__path__` are Python's, not kernels."""
    if name.startswith("__"):
        raise AttributeError(name)
    return Kernel(name)


def module(name):
    """A module in which every kernel is absent."""
    empty = types.ModuleType(name)
    empty.__getattr__ = attribute
    return empty

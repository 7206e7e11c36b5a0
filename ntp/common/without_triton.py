"""Lets megatron-core be imported without Triton, or without a GPU for Triton.

CPU builds of torch lack Triton, and everstep cannot require it: vendors ship it under other package
names, and pip would overwrite their files. Most modules of megatron-core check for it, but a few
import it unconditionally to define kernels that a CPU never runs. Only these get a placeholder, so
that torch and all other code still see that Triton is missing.
"""

from __future__ import annotations

import builtins
import sys
from collections.abc import Sequence
from contextlib import suppress
from importlib import import_module
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec
from types import ModuleType
from typing import Any, Final, NoReturn, Self

import torch


def tolerate_missing_triton() -> None:
    """Prepare this process to import megatron-core where Triton cannot run. Idempotent."""
    if not find_spec("triton"):
        if _FINDER not in sys.meta_path:
            sys.meta_path.insert(sys.meta_path.index(PathFinder), _FINDER)
    elif not torch.cuda.is_available():
        # In Triton 3.3, merely defining an autotuned kernel asks the GPU's driver for a timer. That
        # would fail even on a GPU node, because everstep hides the GPUs while it reads a script.
        with suppress(ImportError, KeyError):
            lazy_driver = vars(import_module("triton.runtime").driver)["default"]
            vars(lazy_driver)["get_benchmarker"] = _Placeholder


class _Placeholder:
    """Triton, any of its attributes, or a kernel, which is launched as `kernel[grid](...)`."""

    __version__ = "0"

    def __getattr__(self, name: str) -> Self:
        if name.startswith("__"):
            raise AttributeError(name)
        return self

    def __call__(self, *_args: Any, **_kwargs: Any) -> Self:
        return self

    def __getitem__(self, _grid: Any) -> NoReturn:
        raise ModuleNotFoundError(
            "This kernel of megatron-core needs Triton. Install the one that matches your torch."
        )


def _import(name: str, *args: Any) -> Any:
    return _Placeholder() if name.partition(".")[0] == "triton" else __import__(name, *args)


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        try:
            super().exec_module(module)
        except ModuleNotFoundError as error:
            if str(error.name).partition(".")[0] != "triton":
                raise
            vars(module)["__builtins__"] = vars(builtins) | {"__import__": _import}
            super().exec_module(module)


class _Finder(MetaPathFinder):
    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name.startswith("megatron.core.") else None
        if spec and type(spec.loader) is SourceFileLoader:
            spec.loader = _Loader(name, spec.loader.path)
        return spec


_FINDER: Final = _Finder()

"""Lets Megatron load its own checkpoints on Python 3.13, in a command that has no hooks.

Python runs this file when it starts. That Python may lack everstep, and its Megatron may be any
version. So this imports neither, and does nothing where it finds something else than it expects.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec, module_from_spec
from pathlib import Path
from types import ModuleType

_LISTS = "megatron.core.safe_globals"


def allow_paths(safe_globals: ModuleType) -> None:
    """Allow the classes of pathlib that Megatron allows, under their names in Python 3.13 too."""
    unpickler = getattr(safe_globals, "SafeDCPUnpickler", None)
    allowed = getattr(unpickler, "_SAFE_CLASSES", None)
    if unpickler is not None and isinstance(allowed, (set, frozenset)):
        names = [it for it in ("PosixPath", "PurePosixPath") if ("pathlib", it) in allowed]
        unpickler._SAFE_CLASSES = allowed | {("pathlib._local", name) for name in names}


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        allow_paths(module)


class _Finder:
    """Waits for the script to import Megatron, since it may first choose which one."""

    _is_asking = False

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name != _LISTS or self._is_asking:
            return None
        self._is_asking = True
        try:
            spec = find_spec(name)
        finally:
            self._is_asking = False
        if spec is not None and type(spec.loader) is SourceFileLoader:
            spec.loader = _Loader(name, spec.loader.path)
        return spec


def _start() -> None:
    sys.meta_path.insert(0, _Finder())
    folder = str(Path(__file__).parent)
    # A `sitecustomize` that came earlier on the path has already run, and has called this one.
    later = sys.path[sys.path.index(folder) + 1 :]
    # The script gets torchrun's path, and a later `sitecustomize` does not call this one again.
    sys.path.remove(folder)
    if (hidden := PathFinder.find_spec("sitecustomize", later)) and hidden.loader:
        sys.modules["sitecustomize"] = module = module_from_spec(hidden)
        hidden.loader.exec_module(module)


if __name__ == "sitecustomize":
    _start()

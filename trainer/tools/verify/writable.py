"""The directories in which the jobs of ``everstep verify`` may change real files."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from everstep.trainer.tools.verify.command import Command

_OF_SYSTEM: Final = ("/dev", "/proc", "/sys")
_IN_HOME: Final = (".cache", ".nv", ".triton")
_NAMES_A_CACHE: Final = re.compile(
    r"\w+_CACHE(_DIR|_PATH|_HOME)?|(HF|TORCH|TRITON)_HOME|TORCH_EXTENSIONS_DIR"
)


def writable_folders(command: Command) -> tuple[str, ...]:
    """Return the system's directories and the caches, which are created if they are missing."""
    caches = [Path.home() / name for name in _IN_HOME]
    caches += [
        Path(value)
        for name, value in os.environ.items()
        if _NAMES_A_CACHE.fullmatch(name) and value.startswith("/")
    ]
    caches += map(Path, command.folders_of("--data-cache-path"))
    if emulators := os.environ.get("EMULATED_GPU_REPORTS"):
        caches.append(Path(emulators).parent)
    found = [*map(Path, _OF_SYSTEM), *_built_by_megatron(command)]
    of_run = [Path.cwd(), *map(Path, command.protected)]
    for cache in map(Path.resolve, caches):
        is_protected = any(map(cache.is_relative_to, command.protected))
        has_more = any(it.is_relative_to(cache) for it in of_run)
        if not (is_protected or has_more):
            with suppress(OSError):
                cache.mkdir(parents=True, exist_ok=True)
            found.append(cache)
    return tuple(os.path.realpath(folder) for folder in found if folder.is_dir())


def _built_by_megatron(command: Command) -> Iterator[Path]:
    """Yield where a Megatron that the script may import compiles its data set helpers."""
    files = (Path(word).absolute() for word in command.script if word.endswith(".py"))
    for root in (*map(Path, sys.path), *(above for file in files for above in file.parents)):
        yield root / "megatron/core/datasets"
    with suppress(ImportError):
        if (core := find_spec("megatron.core")) and core.origin:
            yield Path(core.origin).with_name("datasets")

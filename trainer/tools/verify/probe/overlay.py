"""Sends what Python code writes to a copy of the directory tree, and reads it back from there.

A file's copy has a fixed place, so the ranks of all nodes and their restarts see the same files.
Removing a real file succeeds, but leaves it visible.
"""

from __future__ import annotations

import errno
import operator
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from everstep.trainer.script.file_view import FileView, Plain

_MAX_COPIED_BYTES: Final = 2**30


class Overlay(FileView):
    """The copies, which are in `folder`. A path that `stays_real` has none."""

    def __init__(self, folder: Path, stays_real: Callable[[Path], bool]) -> None:
        self._folder = folder
        self._stays_real = stays_real

    def install(self) -> None:
        super().install()
        self.intercept(os, "chdir", self._look)
        self.intercept(shutil, "rmtree", self._remove)
        # The probe calls this too, and it must see the real files.
        self.intercept(self, "for_writing", operator.call)

    def for_reading(self, path: Any, folder: int | None = None, *, follows: bool = True) -> Any:
        # Resolving is slow, and imports look at thousands of installed files.
        if "-packages/" in str(path) or not (copy := self._copy_of(path, folder, follows)):
            return path
        if os.path.lexists(copy):
            return path if copy.is_dir() and Path(os.fsdecode(path)).is_dir() else str(copy)
        return path if os.path.lexists(path) else str(self._original(copy))

    def for_writing(
        self, path: Any, folder: int | None = None, *, follows: bool = True, keeps: bool = True
    ) -> Any:
        if not (copy := self._copy_of(path, folder, follows)):
            return path
        copy.parent.mkdir(parents=True, exist_ok=True)
        real = self._original(copy)
        if keeps and real.is_dir():
            copy.mkdir(exist_ok=True)
        elif keeps and real.is_file() and not copy.exists():
            if real.stat().st_size > _MAX_COPIED_BYTES:
                problem = "`everstep verify` copies no file over 1 GiB, so open it only for reading"
                raise OSError(errno.EACCES, problem, path)
            shutil.copy2(real, copy)
        return str(copy)

    def _copy_of(self, path: Any, folder: int | None = None, follows: bool = True) -> Path | None:
        if folder or not (path and isinstance(path, str | bytes | os.PathLike)):
            return None
        # A link such as /proc/self/fd/3 may lead to a file without a path.
        if (name := os.fsdecode(path)).startswith(("/proc/", "/dev/")):
            return None
        if self._stays_real(real := _resolved(Path(name), follows)):
            return None
        copy = _resolved(self._folder / real.relative_to("/"), follows)
        # A link that the script has made may lead back to a real file.
        is_copy = copy.is_relative_to(self._folder)
        return copy if is_copy else self._copy_of(copy, follows=follows) or copy

    def _original(self, copy: Path) -> Path:
        return "/" / copy.relative_to(self._folder) if copy.is_relative_to(self._folder) else copy

    def _remove(self, plain: Plain, path: Any, *args: Any, **kwargs: Any) -> None:
        copy = self._copy_of(path, kwargs.get("dir_fd"), follows=False)
        if copy is None or os.path.lexists(copy) or not os.path.lexists(path):
            plain(copy or path, *args, **kwargs)

    def _rename(self, plain: Plain, source: Any, target: Any, **kwargs: Any) -> None:
        if any(kwargs.values()):
            plain(source, target, **kwargs)
        else:
            target = self.for_writing(target, keeps=False, follows=False)
            plain(self.for_writing(source, follows=False), target)

    def _link(self, plain: Plain, source: Any, path: Any, *args: Any, **kwargs: Any) -> None:
        # Writing to a hard link would change the real file.
        source = self.for_writing(source) if plain.__name__ == "link" else source
        plain(source, self.for_writing(path, keeps=False, follows=False), *args, **kwargs)

    def _names_in(self, path: Any) -> list[str] | None:
        if not ((copy := self._copy_of(path)) and copy.is_dir()):
            return None
        folders = [path, copy] if Path(path).is_dir() else [copy]
        return [*{name: None for folder in folders for name in os.listdir(folder)}]  # noqa: PTH208


def _resolved(path: Path, follows: bool) -> Path:
    """Resolve the links in a path, but that in its last part only if it `follows`."""
    if follows or path.name in ("", ".."):
        return Path(os.path.realpath(path))
    return Path(os.path.realpath(path.parent), path.name)

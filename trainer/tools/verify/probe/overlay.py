"""Sends what Python code writes to a copy of the directory tree, and reads it back from there.

A file's copy has a fixed place, so the ranks of all nodes and their restarts see the same files.
Removing a real file succeeds, but leaves it visible.
"""

from __future__ import annotations

import builtins
import errno
import io
import os
import shutil
from collections.abc import Callable
from functools import partial, update_wrapper
from pathlib import Path
from typing import Any, Final

from everstep.trainer.script.file_changes import WRITING
from everstep.trainer.script.interception import Function, Plain, Scan, intercept

_MAX_COPIED_BYTES: Final = 2**30


class Overlay:
    """The copies, which are in `folder`. A path that `stays_real` has none."""

    def __init__(self, folder: Path, stays_real: Callable[[Path], bool]) -> None:
        self._folder = folder
        self._stays_real = stays_real

    def install(self) -> None:
        """Wrap Python's functions for files."""
        handlers: dict[str, Plain] = {
            **dict.fromkeys(("stat", "lstat", "access", "readlink", "chdir"), self._look),
            **dict.fromkeys(("chmod", "chown", "utime", "truncate", "setxattr"), self._change),
            **dict.fromkeys(("remove", "unlink", "rmdir"), self._remove),
            **dict.fromkeys(("rename", "replace"), self._rename),
            **dict.fromkeys(("link", "symlink"), self._link),
            **dict.fromkeys(("listdir", "scandir"), self._list),
            "mkdir": self._make_folder,
            "open": self._open,
        }
        for name, handler in handlers.items():
            intercept(os, name, handler)
        intercept(shutil, "rmtree", self._remove)
        # Each of these runs as a handler, so that it sees the real files.
        for name in "for_reading", "for_writing":
            intercept(self, name, lambda plain, *args, **kwargs: plain(*args, **kwargs))
        opening = update_wrapper(Function(partial(self._open_file, io.open)), io.open)
        vars(builtins)["open"] = vars(io)["open"] = opening

    def for_reading(self, path: Any, *, follows: bool = True) -> Any:
        """Return the copy of a file if it has one, or else `path`."""
        # Resolving is slow, and imports look at thousands of installed files.
        if "-packages/" in str(path) or not (copy := self._copy_of(path, follows=follows)):
            return path
        if os.path.lexists(copy):
            return path if copy.is_dir() and Path(os.fsdecode(path)).is_dir() else str(copy)
        return path if os.path.lexists(path) else str(self._original(copy))

    def for_writing(self, path: Any, *, keeps_content: bool = True, follows: bool = True) -> Any:
        """Return the place at which the script may change or create `path`."""
        if not (copy := self._copy_of(path, follows=follows)):
            return path
        copy.parent.mkdir(parents=True, exist_ok=True)
        real = self._original(copy)
        if keeps_content and real.is_dir():
            copy.mkdir(exist_ok=True)
        elif keeps_content and real.is_file() and not copy.exists():
            if real.stat().st_size > _MAX_COPIED_BYTES:
                problem = "`everstep verify` copies no file over 1 GiB, so open it only for reading"
                raise OSError(errno.EACCES, problem, path)
            shutil.copy2(real, copy)
        return str(copy)

    def _change(self, plain: Plain, path: Any, *args: Any, **kwargs: Any) -> Any:
        return plain(path if kwargs.get("dir_fd") else self.for_writing(path), *args, **kwargs)

    def _copy_of(self, path: Any, *, follows: bool = True) -> Path | None:
        if not (path and isinstance(path, str | bytes | os.PathLike)):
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

    def _look(self, plain: Plain, path: Any, *args: Any, **kwargs: Any) -> Any:
        follows = plain.__name__ not in ("lstat", "readlink") and kwargs.get(
            "follow_symlinks", True
        )
        place = path if kwargs.get("dir_fd") else self.for_reading(path, follows=follows)
        return plain(place, *args, **kwargs)

    def _open(self, plain: Plain, path: Any, flags: int, *args: Any, **kwargs: Any) -> Any:
        if not flags & WRITING or kwargs.get("dir_fd"):
            return self._look(plain, path, flags, *args, **kwargs)
        place = self.for_writing(path, keeps_content=not flags & os.O_TRUNC)
        return plain(place, flags, *args, **kwargs)

    def _open_file(self, plain: Plain, file: Any, mode: str = "r", *args: Any, **named: Any) -> Any:
        # An opener calls `os.open`, perhaps with another path.
        if args[5:] or named.get("opener"):
            return plain(file, mode, *args, **named)
        if {*mode} & {*"wax+"}:
            return plain(
                self.for_writing(file, keeps_content="w" not in mode), mode, *args, **named
            )
        return plain(self.for_reading(file), mode, *args, **named)

    def _make_folder(self, plain: Plain, path: Any, *args: Any, **kwargs: Any) -> Any:
        place = path if kwargs.get("dir_fd") else self.for_writing(path, keeps_content=False)
        return plain(place, *args, **kwargs)

    def _remove(self, plain: Plain, path: Any, *args: Any, **kwargs: Any) -> None:
        copy = None if kwargs.get("dir_fd") else self._copy_of(path, follows=False)
        if copy is None or os.path.lexists(copy) or not os.path.lexists(path):
            plain(copy or path, *args, **kwargs)

    def _rename(self, plain: Plain, source: Any, target: Any, **kwargs: Any) -> None:
        if any(kwargs.values()):
            plain(source, target, **kwargs)
        else:
            target = self.for_writing(target, keeps_content=False, follows=False)
            plain(self.for_writing(source, follows=False), target)

    def _link(self, plain: Plain, source: Any, path: Any, *args: Any, **kwargs: Any) -> None:
        # Writing to a hard link would change the real file.
        source = self.for_writing(source) if plain.__name__ == "link" else source
        plain(source, self.for_writing(path, keeps_content=False, follows=False), *args, **kwargs)

    def _list(self, plain: Plain, path: Any = ".") -> Any:
        copy = self._copy_of(path) if isinstance(path, str | os.PathLike) else None
        if not (copy and copy.is_dir()):
            return plain(path)
        folders = [path, copy] if Path(path).is_dir() else [copy]
        names = [*{name: None for folder in folders for name in os.listdir(folder)}]  # noqa: PTH208
        return names if plain.__name__ == "listdir" else Scan.of(path, names)


def _resolved(path: Path, follows: bool) -> Path:
    """Resolve the links in a path, but that in its last part only if it `follows`."""
    if follows or path.name in ("", ".."):
        return Path(os.path.realpath(path))
    return Path(os.path.realpath(path.parent), path.name)

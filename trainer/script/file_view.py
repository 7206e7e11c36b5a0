"""Shows a script another file system than the real one, by wrapping Python's functions for files.

A view decides only where a file is. A script that is read gets private copies, the jobs of
`everstep verify` share theirs, and a warm-up's changes are discarded. Native code and other
programs see the real files.
"""

from __future__ import annotations

import builtins
import io
import linecache
import operator
import os
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial, update_wrapper
from importlib import import_module
from pathlib import Path
from stat import S_ISDIR, S_ISREG
from typing import Any, ClassVar, Final
from urllib.parse import quote, unquote, urlsplit

from everstep.trainer.script.file_changes import WRITING

_PATH_PARAMETERS: Final = ("path", "src", "dst", "database")
_LOOKING: Final = ("stat", "lstat", "readlink", "access", "statvfs", "listxattr", "getxattr")
_CHANGING: Final = ("chmod", "chown", "utime", "truncate", "setxattr", "removexattr")
_READ_ONLY_OPTIONS: Final = {"mode=ro", *(f"immutable={it}" for it in ("1", "true", "yes", "on"))}

Plain = Callable[..., Any]


class _Thread(threading.local):
    at_work: tuple[FileView, ...] = ()
    """The views whose handlers are running. A warm-up's may lie on top of another."""


_thread: Final = _Thread()


class FileView(ABC):
    """What the views share. `folder` is always a call's `dir_fd`, and `plain` the real function."""

    shows_changes: ClassVar[bool] = True
    """Whether the script sees its changes. Otherwise its reads need no wrappers."""
    is_active = True
    """Once this is false, a wrapper that a module has imported by name only passes calls on."""

    def install(self) -> None:
        """Put this process and its forks into the view."""
        handlers: dict[str, Plain] = {
            **dict.fromkeys(_CHANGING, self.change),
            **dict.fromkeys(("mkdir", "mkfifo", "mknod"), self._create),
            **dict.fromkeys(("remove", "unlink", "rmdir"), self._remove),
            **dict.fromkeys(("rename", "replace"), self._rename),
            **dict.fromkeys(("link", "symlink"), self._link),
            "open": self._open,
        }
        for name, handler in handlers.items():
            self.intercept(os, name, handler)
        for module in builtins, io:
            self.replace(module, "open", self._open_file)
        if self.shows_changes:
            self._show_changes()

    def _show_changes(self) -> None:
        for name in _LOOKING:
            self.intercept(os, name, self._look)
        for name in "listdir", "scandir":
            self.intercept(os, name, self._list)
        # Python can be built without SQLite.
        with suppress(ImportError):
            for name in "sqlite3", "sqlite3.dbapi2":
                self.intercept(import_module(name), "connect", self._connect)
        # `inspect.stack()` runs this for every frame. At worst, it now reads a changed file again.
        self.intercept(linecache, "checkcache", operator.call)
        # Python 3.13 keeps the functions for `Path.glob` in a class.
        globber = getattr(sys.modules.get("glob"), "_StringGlobber", None)
        for name in "scandir", "lstat":
            if getattr(globber, name, None) is getattr(os, name).__wrapped__:
                setattr(globber, name, getattr(os, name))

    def replace(self, owner: object, name: str, handler: Plain) -> None:
        """Pass a function and the arguments of each call to `handler`."""
        plain = getattr(owner, name)

        def call(*args: Any, **kwargs: Any) -> Any:
            return handler(plain, *args, **kwargs) if self.is_active else plain(*args, **kwargs)

        self._put(owner, name, _Function(plain, call))

    def intercept(self, owner: object, name: str, handler: Plain) -> None:
        """Do what `replace` does, for a `handler` that sees the real files."""
        plain = getattr(owner, name)
        self.replace(owner, name, partial(self._handle, handler))
        for functions in os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks:
            if plain in functions:
                functions.add(getattr(owner, name))

    @property
    def is_at_work(self) -> bool:
        """Whether this thread is in a handler of `intercept`."""
        return self in _thread.at_work

    def _put(self, owner: object, name: str, function: Plain) -> None:
        setattr(owner, name, function)

    def _handle(self, handler: Plain, plain: Plain, /, *args: Any, **kwargs: Any) -> Any:
        if self.is_at_work:
            return plain(*args, **kwargs)
        args += tuple(kwargs.pop(it) for it in _PATH_PARAMETERS if it in kwargs)
        before = _thread.at_work
        try:
            _thread.at_work = (*before, self)
            return handler(plain, *args, **kwargs)
        except OSError as error:
            if error.filename and args:
                error.filename = str(args[0])
            raise
        finally:
            _thread.at_work = before

    # Where the files are.

    def for_reading(self, path: Any, folder: int | None = None, *, follows: bool = True) -> Any:
        """Return the place from which the script reads `path`."""
        return path

    @abstractmethod
    def for_writing(
        self, path: Any, folder: int | None = None, *, follows: bool = True, keeps: bool = True
    ) -> Any:
        """Return the place at which the script changes or creates `path`, or None for nowhere.

        `keeps` says whether the change needs the file's content.
        """

    def _for_database(self, path: str, *, is_read_only: bool) -> Any:
        return self.for_reading(path) if is_read_only else self.for_writing(path)

    def _names_in(self, path: Any) -> list[str] | None:
        """Return the names in a folder, or None if they are the real ones."""
        return None

    @abstractmethod
    def _remove(self, plain: Plain, path: Any, *, dir_fd: int | None = None) -> None: ...

    @abstractmethod
    def _rename(self, plain: Plain, source: Any, target: Any, **kwargs: Any) -> None: ...

    @abstractmethod
    def _link(self, plain: Plain, source: Any, path: Any, *args: Any, **kwargs: Any) -> None: ...

    # The handlers.

    def change(self, plain: Plain, path: Any, *args: Any, **kwargs: Any) -> Any:
        """Call a function that changes or creates the file `path`."""
        if isinstance(path, str | bytes | os.PathLike):
            follows = kwargs.get("follow_symlinks", True)
            path = self.for_writing(path, kwargs.get("dir_fd"), follows=follows)
        return None if path is None else plain(path, *args, **kwargs)

    def _create(self, plain: Plain, path: Any, *args: Any, **kwargs: Any) -> Any:
        place = self.for_writing(path, kwargs.get("dir_fd"), follows=False, keeps=False)
        return None if place is None else plain(place, *args, **kwargs)

    def _look(self, plain: Plain, path: Any, *args: Any, **kwargs: Any) -> Any:
        follows = kwargs.get("follow_symlinks", plain.__name__ not in ("lstat", "readlink"))
        return plain(self.for_reading(path, kwargs.get("dir_fd"), follows=follows), *args, **kwargs)

    def _open(self, plain: Plain, path: Any, flags: int, *args: Any, **kwargs: Any) -> Any:
        if not flags & WRITING:
            return self._look(plain, path, flags, *args, **kwargs)
        place = self.for_writing(path, kwargs.get("dir_fd"), keeps=not flags & os.O_TRUNC)
        if place is None:
            # Opening a folder changes nothing: it fails, or gives a file without a name.
            return self._look(plain, path, flags, *args, **kwargs)
        return plain(place, flags, *args, **kwargs)

    def _open_file(self, plain: Plain, *args: Any, **kwargs: Any) -> Any:
        # The opener is the eighth parameter.
        opener = (args[7] if args[7:] else kwargs.get("opener")) or partial(os.open, mode=0o666)
        return plain(*args[:7], **kwargs | {"opener": opener})

    def _list(self, plain: Plain, path: Any = ".") -> Any:
        names = self._names_in(path) if isinstance(path, str | os.PathLike) else None
        if names is None:
            return plain(path)
        paths = (os.path.join(path, name) for name in names)  # noqa: PTH118
        return names if plain.__name__ == "listdir" else _Scan(map(_Entry, names, paths))

    def _connect(self, plain: Plain, database: Any, *args: Any, **kwargs: Any) -> Any:
        """Open an SQLite database at its place, since native code would change the real one."""
        name = os.fsdecode(database)
        uri = urlsplit(name) if name.startswith("file:") else None
        path = unquote(uri.path) if uri else name
        if path in ("", ":memory:") or (uri and "mode=memory" in uri.query):
            return plain(database, *args, **kwargs)
        is_read_only = uri and _READ_ONLY_OPTIONS.intersection(uri.query.lower().split("&"))
        place = self._for_database(path, is_read_only=bool(is_read_only))
        return plain(f"file:{quote(str(place))}?{uri.query}" if uri else place, *args, **kwargs)


class _Function:
    """A function that, like a built-in one, does not become a method when a class stores it."""

    def __init__(self, plain: Plain, call: Plain) -> None:
        # This copies the attributes of `plain`, which may be another view's wrapper.
        update_wrapper(self, plain)
        self._call = call

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._call(*args, **kwargs)


@dataclass(frozen=True)
class _Entry:
    """Stands in for `os.DirEntry`."""

    name: str
    path: str

    def __fspath__(self) -> str:
        return self.path

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return Path(self).stat(follow_symlinks=follow_symlinks)

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return Path(self).is_dir() if follow_symlinks else S_ISDIR(os.lstat(self).st_mode)

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return Path(self).is_file() if follow_symlinks else S_ISREG(os.lstat(self).st_mode)

    def is_symlink(self) -> bool:
        return Path(self).is_symlink()

    def is_junction(self) -> bool:
        return False


@dataclass(frozen=True)
class _Scan(Iterator[_Entry]):
    """Stands in for the result of `os.scandir`."""

    entries: Iterator[_Entry]

    def __next__(self) -> _Entry:
        return next(self.entries)

    def __enter__(self) -> _Scan:
        return self

    def close(self, *_: object) -> None:
        pass

    __exit__ = close

"""Ways to keep using a file on shared storage without opening it each time.

Every open reaches the file server, which thousands of nodes share, while a client answers `stat`
from its cache. On NFS, however, only an open is certain to reveal what other hosts have changed.
"""

from __future__ import annotations

import io
import math
import os
import sys
import time
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from everstep.elastic.linux.threads import Threads

REOPEN_SECONDS = 30.0


class Changes:
    """Tells when to read `paths` again: if `stat` shows a change, or else every `seconds`."""

    def __init__(self, paths: Sequence[Path], seconds: float) -> None:
        self._paths = paths
        self._seconds = seconds
        self._versions: list[object] = []
        self._due_at = -math.inf

    def are_likely(self) -> bool:
        """Return whether the caller should read the files now. This may block."""
        before = self._versions
        self._versions = [_version(path) for path in self._paths]
        has_changed = self._versions != before
        if not has_changed and time.monotonic() < self._due_at:
            return False
        # Only a coarse time shows a folder's change, so it may hide another that follows closely.
        is_unsure = has_changed and any(map(os.path.isdir, self._paths))
        self._due_at = time.monotonic() + (0.0 if is_unsure else self._seconds)
        return True


def _version(path: Path) -> object:
    try:
        found = path.stat()
    except OSError as error:
        return error.errno
    return found.st_ino, found.st_size, found.st_mtime_ns


class KeptOpen:
    """A file with one writer, which `opener` opens only every `REOPEN_SECONDS`."""

    def __init__(self, opener: Callable[[Path], io.RawIOBase]) -> None:
        self._opener = opener
        self._descriptor = -1
        self._opened_at = -math.inf
        self._release: Callable[[], object] = lambda: None

    def open(self, path: Path) -> io.RawIOBase:
        """Return the file, at any position. Closing it flushes and reports errors as usual."""
        if self._is_current(path):
            # Injected storage faults must hit every write.
            sys.audit("open", str(path), None, os.O_RDWR)
            return io.FileIO(os.dup(self._descriptor), "r+")
        file = self._opener(path)
        self._descriptor = os.dup(file.fileno())
        self._opened_at = time.monotonic()
        self._release()
        # An event loop may be the one that drops this object, and `close` can block.
        release = weakref.finalize(self, Threads().submit, os.close, self._descriptor)
        release.atexit = False
        self._release = release
        return file

    def _is_current(self, path: Path) -> bool:
        if time.monotonic() < self._opened_at + REOPEN_SECONDS:
            with suppress(OSError):
                return os.path.samestat(os.fstat(self._descriptor), path.stat())
        return False

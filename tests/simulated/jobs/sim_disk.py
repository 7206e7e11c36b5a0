"""The disk with a run's files, which all controllers write. Its files are real, and it may fail.

A write that fails does so at once, after a part, or only when the file is closed, when all may be
there or a part; or nothing fails, and everything takes its time.
"""

from __future__ import annotations

import errno
import io
import os
from enum import StrEnum
from pathlib import Path
from typing import Any

from clock import Clock


class Trouble(StrEnum):
    """What is wrong with the disk."""

    FULL = "full"
    LATE = "late to say that it is full"
    UNWRITABLE = "unwritable"
    SLOW = "slow"
    STALLED = "stalled"


class SimDisk:
    """`has_failed`: it did at some time."""

    def __init__(self, clock: Clock) -> None:
        self.trouble: Trouble | None = None
        self.has_failed = False
        self._healthy_since = 0.0
        self.clock = clock
        self._until = 0.0

    def fail(self, seconds: float, trouble: Trouble | None = None) -> None:
        """Something is wrong from now on, for so long. By default it is anything but a stall."""
        self.trouble = trouble or self.clock.rng.choice(list(Trouble)[:-1])
        self.has_failed = True
        self._until = max(self._until, self.clock.now + seconds)
        self.clock.log("the disk is %s for %.1f s", self.trouble, seconds)
        self.clock.after(seconds, self._recover)

    @property
    def is_failing(self) -> bool:
        """Whether the last attempt to write may have failed, if only just before it recovered."""
        return bool(self.trouble) or self.clock.now < self._healthy_since + 1.0

    def open(self, path: Path) -> io.RawIOBase:
        """Open a file as `elastic.run_files.lines.open_file` does."""
        if self.trouble is Trouble.UNWRITABLE:
            raise _error(errno.EACCES)
        return _File(self, path)

    def seconds(self) -> float:
        """How long a write takes now."""
        if self.trouble is Trouble.STALLED:
            return self._until - self.clock.now
        return 3.0 * self.clock.rng.random() if self.trouble is Trouble.SLOW else 0.0

    def _recover(self) -> None:
        if self.clock.now >= self._until:
            self.trouble = None
            self._healthy_since = self.clock.now
            self.clock.log("the disk works again")


class _File(io.FileIO):
    def __init__(self, disk: SimDisk, path: Path) -> None:
        super().__init__(os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644), "r+")
        self._disk = disk
        self._room = 0
        self._at: int | None = None
        if disk.trouble is Trouble.FULL:
            self._room = disk.clock.rng.choice((0, 1, 20, 100))

    def write(self, content: Any) -> int:
        """Take it all, or the part for which there is room."""
        self._at = self.tell()
        if self._disk.trouble is not Trouble.FULL:
            return super().write(content)
        if self._room == 0:
            raise _error(errno.ENOSPC)
        written = super().write(content[: self._room])
        self._room -= written
        return written

    def close(self) -> None:
        """Close it, which fails where errors come late."""
        if self.closed:
            return
        if self._disk.trouble is not Trouble.LATE or self._at is None:
            super().close()
            return
        # Only what was written last may be missing.
        self.truncate(self._disk.clock.rng.randint(self._at, self.tell()))
        super().close()
        raise _error(errno.EDQUOT)


def _error(number: int) -> OSError:
    return OSError(number, os.strerror(number))

"""What kind of file system a directory is on, which of its errors pass, and what it caches.

A copy of a job's folder is told from the original by its inode number. So a clone of a whole volume
counts as in use while the original runs, and a bucket's mount needs the same path on all nodes.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple, Self
from uuid import uuid4

import psutil

from everstep.elastic.linux.log_copier import OUTAGES

_ALSO_LOCAL: Final = (errno.ENOSPC, errno.ETIMEDOUT, errno.EREMOTEIO)
"""The `OUTAGES` whose text may also be about shared memory, a socket or a device."""
_NO_LINKS: Final = (errno.ENOSYS, errno.EPERM, errno.ENOTSUP, errno.EMLINK)


def outage_in(error: BaseException) -> OSError | None:
    """Return the outage of storage that has caused `error`, if one has."""
    for cause in (error, error.__cause__):
        if isinstance(cause, OSError) and cause.errno in OUTAGES:
            return cause
    # Only the text is left of an error in another process, or of one in a list of problems.
    for number in OUTAGES:
        if number not in _ALSO_LOCAL and os.strerror(number) in str(error):
            return OSError(number, os.strerror(number))
    return None


@contextmanager
def raising_only_outages() -> Iterator[None]:
    """Suppress an OSError such as a missing file, but none that leaves the answer unknown."""
    try:
        yield
    except OSError as error:
        if outage_in(error):
            raise


def refresh_names(folder: Path) -> None:
    """Make this node see the names that other nodes have added to a directory, or removed."""
    with suppress(OSError):
        refresh_names_or_raise(folder)


def refresh_names_or_raise(folder: Path) -> None:
    """Do what `refresh_names` does, but raise OSError if the directory cannot be opened."""
    # NFS caches which names exist until their directory is opened.
    os.close(os.open(folder, os.O_RDONLY | os.O_DIRECTORY))


def check_answers(folder: Path) -> None:
    """Raise OSError if the storage of a directory, which need not exist, has an outage."""
    for path in (folder, *folder.parents):
        with raising_only_outages():
            # NFS would answer a stat from its cache.
            refresh_names_or_raise(path)
            return


def has_hard_links(folder: Path) -> bool:
    """Create `folder`, and try to write and link a file there. Raises OSError."""
    folder.mkdir(parents=True, exist_ok=True)
    file, link = (folder / f"{uuid4().hex}.partial" for _ in range(2))
    try:
        file.write_bytes(b"\n")
        try:
            os.link(file, link)
        except OSError as error:
            if error.errno in _NO_LINKS:
                return False
            raise
        return True
    finally:
        for path in (file, link):
            with suppress(OSError):
                path.unlink()


def is_on_overlay(folder: Path) -> bool:
    """Return whether a directory, which need not exist, is in a container's own file system."""
    return "overlay" in kind_of(folder)


def is_on_this_node(folder: Path) -> bool:
    """Return whether a directory, which need not exist, is known to be on no shared storage."""
    return kind_of(folder).startswith(
        ("overlay", "fuse.fuse-overlay", "tmpfs", "ext", "xfs", "btrfs")
    )


class Place(NamedTuple):
    """Tells a file or directory from its copies, on any node and under any mount point.

    Device numbers differ between the clients of a file server, and a copy may keep all times.
    """

    path: str
    inode: int = 0
    """0 for a URL, and for a file that could not be found."""

    @classmethod
    def of(cls, path: str) -> Self:
        """Return the place of a path or URL. Raises OSError in an outage."""
        path = path.removeprefix("file://")
        with raising_only_outages():
            return cls(os.path.realpath(path), Path(path).stat().st_ino)
        return cls(path)

    def is_copy_of(self, original: Place) -> bool:
        """Return whether this node's file is known to be another one than `original`."""
        if "://" in self.path and "://" in original.path:
            return self.path != original.path
        if not self.inode or not original.inode or self.inode == original.inode:
            return False
        # The clients of these file systems may each make up their own inode numbers.
        may_differ = kind_of(Path(self.path)).startswith(("fuse", "cifs", "smb", "9p", "virtiofs"))
        return self.path != original.path or not may_differ


def kind_of(folder: Path) -> str:
    """Return the type of the file system that has a path, such as ext4, or "" if it is unknown."""
    path = Path(os.path.realpath(folder))
    with suppress(OSError):
        kinds = {Path(mount.mountpoint): mount.fstype for mount in psutil.disk_partitions(all=True)}
        return next((kinds[it] for it in (path, *path.parents) if it in kinds), "")
    return ""

"""Paths for --save and --load, which are on a file system or, with ``msc://``, in a bucket.

Make them with `path_of`, since `Path` would take a URL for a relative path, and give them to no
function of `os` or `shutil`. A bucket has neither links nor empty directories, and an object only
appears when it is whole.
"""

from __future__ import annotations

import errno
import io
import os
import re
import shutil
import stat
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext, suppress
from fnmatch import fnmatchcase
from itertools import compress
from pathlib import Path, PosixPath
from typing import Any, Final, Self, TypeVar
from uuid import uuid4
from zlib import crc32

from everstep.elastic.checkpoint.storage_client import SCHEME, client_for, package

T = TypeVar("T")
P = TypeVar("P", bound=Path)

LAST_WRITTEN: Final = ("metadata.json", ".metadata")
"""The files by which a checkpoint counts as complete."""

STREAMS: Final = 32
"""The objects that are looked up, copied or deleted at once."""
BUFFER_BYTES: Final = 65536
DOWNLOAD_BYTES: Final = 8 << 20
_AS_PATH: Final = "msc:/"
"""What `Path` leaves of the scheme."""


def is_in_bucket(location: str | Path | None) -> bool:
    """Return whether a location is a URL of the Multi-Storage Client."""
    return str(location).startswith(_AS_PATH)


def path_of(*parts: str | Path) -> Path:
    """Join `parts` as `Path` does, where a URL counts as absolute. This does no I/O."""
    starts = (at for at, it in enumerate(parts) if str(it).startswith(("/", _AS_PATH)))
    parts = parts[max(starts, default=0) :]
    return BucketPath(*parts) if is_in_bucket(parts[0]) else Path(*parts)


def remove_tree(folder: Path, *, ignore_errors: bool = False) -> None:
    """Do what `shutil.rmtree` does."""
    if not isinstance(folder, BucketPath):
        shutil.rmtree(folder, ignore_errors)
        return
    with suppress(OSError) if ignore_errors else nullcontext():
        folder.remove(folder.objects())


def existing(paths: Sequence[Path]) -> list[bool]:
    """Return whether each path exists. A bucket is asked for many at once. Raises OSError."""
    if paths and is_in_bucket(paths[0]):
        return _for_each(lambda path: path_of(path).exists(), paths)
    return [path.exists() for path in paths]


def subfolders(folder: Path, pattern: str) -> list[Path]:
    """Return the entries whose names match a regular expression. Raises OSError."""
    found = [path for path in folder.iterdir() if re.fullmatch(pattern, path.name)]
    # Some servers list a prefix for minutes after its last object has gone.
    return [*compress(found, existing(found))] if is_in_bucket(folder) else found


def scan(folder: Path) -> AbstractContextManager[Iterator[Any]]:
    """Do what `os.scandir` does. In a bucket, the entries are paths."""
    return nullcontext(folder.iterdir()) if is_in_bucket(folder) else os.scandir(folder)


class BucketPath(PosixPath):
    """An object or a prefix. Methods raise OSError, and never take an outage for absence.

    One from a listing keeps the status that it had there, like an `os.DirEntry`.
    """

    _listed: os.stat_result | None = None

    def __str__(self) -> str:
        text = super().__str__()
        return SCHEME + text.removeprefix(_AS_PATH).lstrip("/") if is_in_bucket(text) else text

    def is_absolute(self) -> bool:
        return True

    def absolute(self) -> Self:
        return self

    def resolve(self, *_: Any, **__: Any) -> Self:
        return self

    def samefile(self, other_path: Any) -> bool:
        return self == path_of(other_path)

    # Looking.

    def stat(self, **_: Any) -> os.stat_result:
        found = self._status()
        if stat.S_ISDIR(found.st_mode):
            seconds = max((entry._status().st_mtime for entry in self.iterdir()), default=0)
            return _status_of(stat.S_IFDIR, 0, 0, int(seconds))
        return found

    def exists(self, **_: Any) -> bool:
        return bool(self._mode())

    def is_dir(self, **_: Any) -> bool:
        return stat.S_ISDIR(self._mode())

    def is_file(self, **_: Any) -> bool:
        return stat.S_ISREG(self._mode())

    def is_symlink(self) -> bool:
        return False

    def _mode(self) -> int:
        with suppress(FileNotFoundError):
            return self._status().st_mode
        return 0

    def _status(self) -> os.stat_result:
        if self._listed is not None:
            return self._listed
        with client_for(str(self)) as (client, key):
            found = _status_in(client.info(key))
        if stat.S_ISDIR(found.st_mode) and not self._has_objects():
            raise OSError(errno.ENOENT, os.strerror(errno.ENOENT), str(self))
        return found

    def _has_objects(self) -> bool:
        with client_for(str(self)) as (client, key):
            return any(client.list(key and f"{key}/"))

    def iterdir(self) -> Any:
        with client_for(str(self)) as (client, key):
            prefix = key and f"{key}/"
            listed = list(client.list(prefix, include_directories=True))
        entries = {}
        for found in listed:
            # Some tools mark a directory with an object of its name.
            if found.key.startswith(prefix) and (name := found.key[len(prefix) :].strip("/")):
                entries[name] = self / name
                entries[name]._listed = _status_in(found)
        return iter(entries.values())

    def glob(self, pattern: Any, **_: Any) -> Any:
        first, _slash, rest = pattern.partition("/")
        for entry in self.iterdir():
            if fnmatchcase(entry.name, first) and (not rest or entry.is_dir()):
                yield from entry.glob(rest) if rest else [entry]

    def rglob(self, pattern: Any, **_: Any) -> Any:
        for entry in self.iterdir():
            if fnmatchcase(entry.name, pattern):
                yield entry
            if entry.is_dir():
                yield from entry.rglob(pattern)

    def objects(self) -> list[Self]:
        """Return the objects under this prefix, at any depth."""
        return [entry for entry in self.rglob("*") if entry.is_file()]

    # Reading.

    def read_bytes(self) -> bytes:
        return self._read(None)

    def _read(self, part: range | None) -> bytes:
        types = package().types
        wanted = None if part is None else types.Range(offset=part.start, size=len(part))
        with client_for(str(self)) as (client, key):
            # The client's cache may have been told that objects never change.
            fresh = types.SourceVersionCheckMode.ENABLE
            return bytes(client.read(key, wanted, check_source_version=fresh))

    def open(self, mode: str = "r", buffering: int = -1, *args: Any, **kwargs: Any) -> Any:
        """Open the object for reading. In binary mode, only what is read is fetched."""
        if mode == "r":
            return io.TextIOWrapper(io.BytesIO(self.read_bytes()), *args, **kwargs)
        if mode != "rb":
            raise OSError(errno.EINVAL, f"An object cannot be opened in mode {mode}", str(self))
        file = _Ranges(self._status().st_size, self._read)
        return io.BufferedReader(file, BUFFER_BYTES) if buffering else file

    def download(self, folder: Path) -> None:
        """Copy all objects under this prefix into a local directory."""

        def fetch(source: BucketPath) -> None:
            target = Path(folder, *source.relative_to(self).parts)
            target.parent.mkdir(parents=True, exist_ok=True)
            with source.open("rb", 0) as file, target.open("wb") as copy:
                shutil.copyfileobj(file, copy, DOWNLOAD_BYTES)

        _for_each(fetch, self.objects())

    # Writing.

    def write_bytes(self, data: Any) -> int:
        with client_for(str(self)) as (client, key):
            client.write(key, data)
        return len(data)

    def write_joined(self, head: bytes, tail: memoryview) -> None:
        """Write an object without copying all of `tail`, which may fill the host's memory."""

        def read(part: range) -> bytes:
            start, stop = (max(0, at - len(head)) for at in (part.start, part.stop))
            return head[part.start : part.stop] + tail[start:stop]

        with client_for(str(self)) as (client, key):
            client.upload_file(key, _Ranges(len(head) + len(tail), read))

    def try_write(self) -> None:
        """Raise OSError unless an object can be written under this prefix."""
        probe = self / f"{uuid4().hex}.partial"
        probe.write_bytes(b"\n")
        with suppress(OSError):
            probe.unlink()

    def mkdir(self, *_: Any, **__: Any) -> None:
        """Do nothing, since a prefix exists as soon as it has an object."""

    def unlink(self, missing_ok: bool = False) -> None:
        with (
            suppress(FileNotFoundError) if missing_ok else nullcontext(),
            client_for(str(self)) as (client, key),
        ):
            client.delete(key)

    def rename(self, target: Any) -> Self:
        """Have the server copy all objects under this prefix, and only then delete them.

        Wherever this is cut short, one of the two is whole, and no partial one looks complete.
        """
        moved = type(self)(target)

        def copy(source: BucketPath) -> None:
            with client_for(str(source)) as (client, key):
                client.copy(key, "/".join((moved / source.relative_to(self)).parts[2:]))

        objects = self.objects()
        for some in _indexes_first(objects)[::-1]:
            _for_each(copy, some)
        self.remove(objects)
        return moved

    def remove(self, objects: Sequence[Self]) -> None:
        """Delete `objects`, and this directory if its server keeps it although it is empty."""
        for some in _indexes_first(objects):
            _for_each(lambda path: path.unlink(missing_ok=True), some)
        if not self._has_objects():
            with suppress(FileNotFoundError), client_for(str(self)) as (client, key):
                client.delete(f"{key}/", recursive=True)


def _indexes_first(objects: Sequence[BucketPath]) -> list[list[BucketPath]]:
    indexes = [[it for it in objects if it.name == name] for name in LAST_WRITTEN[::-1]]
    return [*indexes, [it for it in objects if it.name not in LAST_WRITTEN]]


def _for_each(work: Callable[[P], T], paths: Sequence[P]) -> list[T]:
    with ThreadPoolExecutor(STREAMS, "bucket") as threads:
        return list(threads.map(work, paths))


def _status_in(found: Any) -> os.stat_result:
    if found.type == "directory":
        return _status_of(stat.S_IFDIR, 0, 0, 0)
    # A listing has finer times than a lookup. An object that is written anew gets another inode.
    version = crc32((found.etag or found.last_modified.isoformat()).encode())
    seconds = int(found.last_modified.timestamp())
    return _status_of(stat.S_IFREG, version, found.content_length, seconds)


def _status_of(mode: int, inode: int, size: int, seconds: int) -> os.stat_result:
    fields = mode, inode, 0, 1, os.geteuid(), os.getegid(), size, seconds, seconds, seconds
    return os.stat_result(fields, {"st_mtime": float(seconds), "st_mtime_ns": seconds * 10**9})


class _Ranges(io.RawIOBase):
    """A file of `size` bytes, any range of which `read` returns."""

    def __init__(self, size: int, read: Callable[[range], bytes]) -> None:
        self._size = size
        self._read = read
        self._at = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        if (at := offset + (0, self._at, self._size)[whence]) < 0:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        self._at = at
        return at

    def readinto(self, buffer: Any, /) -> int:
        part = range(self._at, min(self._at + len(buffer), self._size))
        content = self._read(part) if part else b""
        if len(content) != len(part):
            # An early end would look like damage.
            raise OSError(errno.EIO, f"the read ended early, at byte {self._at + len(content):,}")
        buffer[: len(part)] = content
        self._at += len(part)
        return len(part)

    def readall(self) -> bytes:
        return self.read(max(0, self._size - self._at)) or b""

    def getvalue(self) -> bytes:
        """Return all bytes. The client needs this if its profile is a directory."""
        return self._read(range(self._size))

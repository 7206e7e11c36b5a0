"""Checkpoint directories under a location, which is a path or any URL that fsspec supports.

A file gets its final name only when it is complete and on disk, and the manifest is written last.
So a directory with a valid manifest is a complete checkpoint, however the save was interrupted, and
any other directory is a leftover. Locations other than ``file`` and ``memory`` are as durable as
their own writes.

The usual alternatives are not used: renaming a finished directory is not atomic on object storage,
and a ``latest`` file may name a checkpoint that is incomplete or deleted.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from pathlib import Path
from typing import BinaryIO, NamedTuple, cast
from uuid import uuid4

from fsspec import AbstractFileSystem
from fsspec.core import url_to_fs
from fsspec.implementations.local import LocalFileSystem

from everstep.elastic.checkpoint.manifest import (
    MANIFEST,
    CheckpointId,
    DamagedCheckpoint,
    FileRecord,
    Manifest,
    NewerFormat,
    ShardIndex,
    checkpoint_id,
    decode,
    file_record,
    index_file,
    newest_first,
)

Opener = Callable[[str], BinaryIO]
"""A function that opens a path or URL for reading, and raises OSError if it cannot."""


def open_file(path: str) -> BinaryIO:
    """Open a path or URL for reading. Raises OSError."""
    files, name = open_location(path)
    # Reading ahead, which is the default for remote files, would fetch more than is asked for.
    return cast("BinaryIO", files.open(name, "rb", cache_type="none"))


@dataclass(frozen=True)
class Checkpoint:
    """A checkpoint directory under a location, with its manifest. `opener` opens its files."""

    location: str
    manifest: Manifest
    opener: Opener = open_file

    @property
    def folder(self) -> str:
        """The path or URL of the checkpoint's directory."""
        return join(self.location, self.manifest.id.folder)

    @cached_property
    def checksums(self) -> dict[str, str]:
        """The checksums of the files that the manifest lists, by file name."""
        return {file.name: file.checksum for file in self.manifest.files}


def list_checkpoints(location: str) -> tuple[Checkpoint, ...]:
    """Return the complete checkpoints under a path or URL (the location), newest first.

    Only manifests are read, and a location that does not exist has no checkpoints. Raises OSError
    if the location cannot be read. Raises NewerFormat if a newer version of everstep wrote one of
    the checkpoints, because that checkpoint might be the newest.
    """
    found: list[Checkpoint] = []
    for checkpoint in folders(location):
        with suppress(FileNotFoundError, DamagedCheckpoint):
            found.append(Checkpoint(location, read_manifest(join(location, checkpoint.folder))))
    return tuple(found)


def folders(location: str) -> list[CheckpointId]:
    """Return the IDs of all checkpoint directories, complete or not, newest first."""
    files, root = open_location(location)
    try:
        names = [path.rstrip("/").rpartition("/")[2] for path in files.ls(root, detail=False)]
    except FileNotFoundError:
        return []
    return newest_first(checkpoint for name in names if (checkpoint := checkpoint_id(name)))


def read_manifest(folder: str, opener: Opener = open_file) -> Manifest:
    """Read the manifest of a checkpoint directory.

    Raises FileNotFoundError if there is no manifest, DamagedCheckpoint or NewerFormat if it cannot
    be used, and OSError if it cannot be read.
    """
    path = join(folder, MANIFEST)
    try:
        manifest = decode(read_file(path, opener), Manifest)
    except (DamagedCheckpoint, NewerFormat) as error:
        raise type(error)(f"{path}: {error}") from None
    if (name := folder.rstrip("/").rpartition("/")[2]) != manifest.id.folder:
        raise DamagedCheckpoint(
            f"{path}: the manifest belongs to {manifest.id.folder}, not to {name}"
        )
    return manifest


def damage_to_manifest(folder: str) -> str | None:
    """Describe the damage to a directory's manifest, or return None if it is intact or absent.

    Raises OSError and NewerFormat.
    """
    try:
        read_manifest(folder)
    except DamagedCheckpoint as error:
        return str(error)
    except FileNotFoundError:
        pass
    return None


class WrittenShard(NamedTuple):
    """The index of a checkpoint shard, and the sizes and checksums of its data and index files."""

    contents: ShardIndex
    files: tuple[FileRecord, FileRecord]


def written_shard(folder: str, shard: str) -> WrittenShard:
    """Read the index of a checkpoint shard, without reading the shard's data.

    Raises DamagedCheckpoint if a file is missing or has the wrong size, and OSError.
    """
    name = index_file(shard)
    try:
        data = read_file(join(folder, name))
        index = decode(data, ShardIndex)
        size = file_size(join(folder, shard))
    except FileNotFoundError as error:
        raise DamagedCheckpoint(f"{folder}: the shard {shard} is missing: {error}") from None
    except DamagedCheckpoint as error:
        raise DamagedCheckpoint(f"{join(folder, name)}: {error}") from None
    if size != index.file.size:
        raise DamagedCheckpoint(
            f"{join(folder, shard)} has {size} bytes instead of {index.file.size}"
        )
    return WrittenShard(index, (index.file, file_record(name, data)))


def written_at(folder: str) -> datetime:
    """Return the time, in UTC, at which a directory's manifest was written. Raises OSError."""
    files, path = open_location(join(folder, MANIFEST))
    return cast("datetime", files.modified(path))


def remove(location: str, checkpoint: CheckpointId) -> None:
    """Remove a checkpoint or an unfinished save. Raises OSError.

    The manifest is removed first, so that an interrupted removal never looks like a checkpoint.
    """
    files, folder = open_location(join(location, checkpoint.folder))
    with suppress(FileNotFoundError):
        files.rm_file(f"{folder}/{MANIFEST}")
        if isinstance(files, LocalFileSystem):
            _sync(Path(folder))
    with suppress(FileNotFoundError):
        files.rm(folder, recursive=True)


def try_to_write(location: str) -> None:
    """Test a checkpoint path or URL by writing and removing a small file.

    Raises the file system's own errors.
    """
    path = join(location, f"{uuid4().hex}.trial")
    with new_file(path) as file:
        file.write(b"\n")
    files, name = open_location(path)
    files.rm_file(name)


def join(folder: str, name: str) -> str:
    """Return the path or URL of `name` in `folder`."""
    return f"{folder.rstrip('/')}/{name}"


def read_file(path: str, opener: Opener = open_file) -> bytes:
    """Return all bytes of a small file. Raises OSError."""
    with opener(path) as file:
        return file.read()


def file_size(path: str) -> int:
    """Return the size of a file in bytes. Raises OSError."""
    files, name = open_location(path)
    return int(files.size(name))


@contextmanager
def new_file(path: str) -> Iterator[BinaryIO]:
    """Write a file atomically: it gets its name, and is on disk, when the block ends.

    The directory is created if necessary. If the block raises, the file does not appear and an
    existing file of that name is kept. Raises OSError.
    """
    files, name = open_location(path)
    local = isinstance(files, LocalFileSystem)
    temporary = f"{name}.partial"
    folder = name.rpartition("/")[0]
    if local:
        _make_folder(Path(folder))
    else:
        files.makedirs(folder, exist_ok=True)
    try:
        with files.open(temporary, "wb") as file:
            yield cast("BinaryIO", file)
            if local:
                file.flush()
                os.fsync(file.fileno())
        files.mv(temporary, name)
        if local:
            _sync(Path(folder))
    except BaseException:
        with suppress(OSError):
            files.rm_file(temporary)
        raise


def open_location(location: str) -> tuple[AbstractFileSystem, str]:
    """Return the file system of a path or URL, and the path within that file system."""
    files, path = url_to_fs(location)
    files.invalidate_cache()
    return files, path.rstrip("/")


def _make_folder(folder: Path) -> None:
    """Create a directory and its parents so that they survive a power loss."""
    if not folder.is_dir():
        _make_folder(folder.parent)
        folder.mkdir(exist_ok=True)
        _sync(folder.parent)


def _sync(folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)

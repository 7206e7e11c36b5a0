"""The folders of checkpoints under a location, which is a path or any URL that fsspec knows.

A file appears under its name when it is whole and on the disk, and the manifest is written last. So
a folder with a valid manifest is a checkpoint, whatever was interrupted when, and every other one
is a leftover. Locations other than ``file`` and ``memory`` are as durable as their own writes.

To rename a finished folder is not atomic on object storage, and a file ``latest`` may name what is
not complete yet, or is gone.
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
"""Opens the file with a path, or URL, to read it. Raises OSError."""


def open_file(path: str) -> BinaryIO:
    """A file, to read it. Raises OSError."""
    files, name = open_location(path)
    # Reading ahead, which is the default for remote files, would fetch more than is asked for.
    return cast("BinaryIO", files.open(name, "rb", cache_type="none"))


@dataclass(frozen=True)
class Checkpoint:
    """A folder under a location, with its manifest. `opener` opens its files."""

    location: str
    manifest: Manifest
    opener: Opener = open_file

    @property
    def folder(self) -> str:
        """Path or URL of the folder."""
        return join(self.location, self.manifest.id.folder)

    @cached_property
    def checksums(self) -> dict[str, str]:
        """Those of the files that the manifest names."""
        return {file.name: file.checksum for file in self.manifest.files}


def list_checkpoints(location: str) -> tuple[Checkpoint, ...]:
    """The checkpoints under a location, newest first; () if it does not exist.

    Reads manifests, and no other file. Raises OSError if the location cannot be read, and
    NewerFormat if one of them is of a newer version, as nobody can tell whether it is the newest.
    """
    found: list[Checkpoint] = []
    for each in folders(location):
        with suppress(FileNotFoundError, DamagedCheckpoint):
            found.append(Checkpoint(location, read_manifest(join(location, each.folder))))
    return tuple(found)


def leftovers(location: str) -> tuple[CheckpointId, ...]:
    """Folders under a location that are no checkpoints: saves that were given up, or are under
    way. Raises OSError if the location cannot be read."""
    found: list[CheckpointId] = []
    for each in folders(location):
        try:
            read_manifest(join(location, each.folder))
        except (FileNotFoundError, DamagedCheckpoint):
            found.append(each)
        except NewerFormat:
            pass
    return tuple(found)


def folders(location: str) -> list[CheckpointId]:
    """All folders under a location with the name of a checkpoint, newest first."""
    files, root = open_location(location)
    try:
        names = [path.rstrip("/").rpartition("/")[2] for path in files.ls(root, detail=False)]
    except FileNotFoundError:
        return []
    return newest_first(each for name in names if (each := checkpoint_id(name)))


def read_manifest(folder: str, opener: Opener = open_file) -> Manifest:
    """The manifest in a folder, whose files `opener` opens.

    Raises FileNotFoundError if there is none, DamagedCheckpoint or NewerFormat if it cannot be
    used, and OSError if it cannot be read.
    """
    path = join(folder, MANIFEST)
    try:
        manifest = decode(read_file(path, opener), Manifest)
    except (DamagedCheckpoint, NewerFormat) as error:
        raise type(error)(f"{path}: {error}") from None
    if (name := folder.rstrip("/").rpartition("/")[2]) != manifest.id.folder:
        raise DamagedCheckpoint(f"{path}: it is that of {manifest.id.folder}, not of {name}")
    return manifest


def damage_to_manifest(folder: str) -> str | None:
    """Why the manifest in a folder cannot be used; None if it can, or there is none.

    Raises OSError, and NewerFormat.
    """
    try:
        read_manifest(folder)
    except DamagedCheckpoint as error:
        return str(error)
    except FileNotFoundError:
        pass
    return None


class WrittenShard(NamedTuple):
    """What the index of a share says, and the records of the share's two files."""

    contents: ShardIndex
    files: tuple[FileRecord, FileRecord]


def written_share(folder: str, share: str) -> WrittenShard:
    """What is known of a share in a folder from its index alone.

    Raises DamagedCheckpoint if a file is missing, or not of its size, and OSError.
    """
    name = index_file(share)
    try:
        data = read_file(join(folder, name))
        index = decode(data, ShardIndex)
        size = file_size(join(folder, share))
    except FileNotFoundError as error:
        raise DamagedCheckpoint(f"{folder}: the share {share} is missing: {error}") from None
    except DamagedCheckpoint as error:
        raise DamagedCheckpoint(f"{join(folder, name)}: {error}") from None
    if size != index.file.size:
        raise DamagedCheckpoint(
            f"{join(folder, share)} has {size} bytes, and had {index.file.size}"
        )
    return WrittenShard(index, (index.file, file_record(name, data)))


def written_at(folder: str) -> datetime:
    """When the manifest in a folder was written, in UTC. Raises OSError."""
    files, path = open_location(join(folder, MANIFEST))
    return cast("datetime", files.modified(path))


def remove(location: str, checkpoint: CheckpointId) -> None:
    """Remove a checkpoint, or what is left of a save. Raises OSError.

    The manifest goes first, so what an interruption leaves is no checkpoint.
    """
    files, folder = open_location(join(location, checkpoint.folder))
    with suppress(FileNotFoundError):
        files.rm_file(f"{folder}/{MANIFEST}")
        if isinstance(files, LocalFileSystem):
            _sync(Path(folder))
    with suppress(FileNotFoundError):
        files.rm(folder, recursive=True)


def try_to_write(location: str) -> None:
    """Write a small file under a location, and remove it. Raises what the file system does."""
    path = join(location, f"{uuid4().hex}.trial")
    with new_file(path) as file:
        file.write(b"\n")
    files, name = open_location(path)
    files.rm_file(name)


def join(folder: str, name: str) -> str:
    """Path or URL of `name` in `folder`."""
    return f"{folder.rstrip('/')}/{name}"


def read_file(path: str, opener: Opener = open_file) -> bytes:
    """All bytes of a small file. Raises OSError."""
    with opener(path) as file:
        return file.read()


def file_size(path: str) -> int:
    """Bytes of a file. Raises OSError."""
    files, name = open_location(path)
    return int(files.size(name))


@contextmanager
def new_file(path: str) -> Iterator[BinaryIO]:
    """A file to write, that gets its name when the context ends, and is on the disk then.

    Makes the folder if need be. If anything is raised, the file does not appear, and what it would
    have replaced stays. Raises OSError.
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
    """The file system of a path or URL, and the path in it."""
    files, path = url_to_fs(location)
    files.invalidate_cache()
    return files, path.rstrip("/")


def _make_folder(folder: Path) -> None:
    """Make a folder, and those above it, such that they survive the loss of power."""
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

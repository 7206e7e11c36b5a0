"""Snapshots on disk, for a job that has no time or too few GPUs to save a checkpoint.

A snapshot is a directory in SAVE/everstep with one file per rank. Each file contains a header with
the checksums, the index, and the buffer. A file gets its final name only after it is fully written
and synced. A snapshot is therefore complete once every rank's file exists, and needs no separate
step to finalize it.
"""

from __future__ import annotations

import hashlib
import os
import re
import secrets
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

import msgspec

from everstep.elastic.checkpoint.paths import BucketPath, path_of, remove_tree
from everstep.elastic.protocol.snapshots import HeldSnapshot, SnapshotId
from everstep.elastic.snapshots.channel import MAX_MESSAGE_BYTES
from everstep.elastic.snapshots.checksums import Checksums, Damaged, blocks_of
from everstep.elastic.wire.frames import HEADER, frame

MAGIC = b"everstep snapshot 1\n"
"""The first bytes of a snapshot file, which include the format version."""

_FOLDER = re.compile(r"snapshot-(\d+)-g(\d+)")
_FILE = re.compile(r"rank-(\d+)-of-(\d+)-([0-9a-f]+)\.share")


def newest_on_disk(
    save: str, counts: Callable[[SnapshotId], bool] = lambda _: True
) -> SnapshotId | None:
    """Return the complete snapshot on disk with the highest step, or None if there is none.

    Snapshots for which the filter `counts` returns False are ignored.
    """
    # Generation numbers restart with each launch of a job, so only steps are comparable.
    found = filter(counts, _on_disk(save))
    newest_first = sorted(found, key=lambda snapshot: (snapshot.step, snapshot), reverse=True)
    return next(
        (snapshot for snapshot in newest_first if shard_files(snapshot.folder_in(save))), None
    )


def shards_on_disk(save: str) -> tuple[HeldSnapshot, ...]:
    """Return the ranks that each snapshot on disk has a file for, whether complete or not."""
    found = []
    for snapshot in _on_disk(save):
        if launches := _files_by_launch(snapshot.folder_in(save)):
            world_size, files = min(launches, key=lambda launch: launch[0] - len(launch[1]))
            found.append(HeldSnapshot(snapshot, world_size, tuple(sorted(files))))
    return tuple(found)


def remove_up_to(save: str, step: int) -> None:
    """Remove the complete and incomplete snapshots that a checkpoint of `step` supersedes.

    Errors are ignored, because leftover snapshots do no harm.
    """
    for snapshot in _on_disk(save):
        if snapshot.step <= step:
            remove_tree(path_of(snapshot.folder_in(save)), ignore_errors=True)


def shard_files(folder: str) -> list[Path]:
    """Return each rank's file in a snapshot's directory, or an empty list if any is missing."""
    for world_size, files in _files_by_launch(folder):
        if len(files) == world_size:
            return [files[rank] for rank in range(world_size)]
    return []


def _files_by_launch(folder: str) -> list[tuple[int, dict[int, Path]]]:
    """Return the world size and each rank's file, for every launch that wrote to a directory."""
    launches: dict[tuple[int, str], dict[int, Path]] = {}
    for found in _matching(path_of(folder), _FILE):
        if (rank := int(found[1])) < (world_size := int(found[2])):
            launches.setdefault((world_size, found[3]), {})[rank] = path_of(folder, found[0])
    return [(world_size, files) for (world_size, _), files in sorted(launches.items())]


def shard_name(rank: int, world_size: int, token: str) -> str:
    """Return the name of a rank's snapshot file.

    Two launches of a job may both write a snapshot of the same step and recovery generation. The
    name includes a hash of the launch's token, so that their files never combine into one snapshot.
    """
    start = hashlib.sha256(token.encode()).hexdigest()[:8]
    return f"rank-{rank:05}-of-{world_size:05}-{start}.share"


def write_shard(path: Path, checksums: Checksums, index: bytes, buffer: memoryview) -> None:
    """Write a snapshot shard to a file atomically.

    Raises Damaged if the shard does not match its checksums, and OSError if the write fails.
    """
    checksums.verify_index(index)
    head = MAGIC + frame(msgspec.msgpack.encode(checksums)) + index
    if isinstance(path, BucketPath):
        for number, block in enumerate(blocks_of(buffer)):
            checksums.verify_block(number, block)
        path.write_joined(head, buffer)
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(f"{path.name}.{secrets.token_hex(4)}.partial")
    try:
        with partial.open("wb") as file:
            file.write(head)
            for number, block in enumerate(blocks_of(buffer)):
                checksums.verify_block(number, block)
                file.write(block)
            file.flush()
            os.fsync(file.fileno())
        partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)
    # The snapshot's directory and SAVE/everstep may be new too.
    for folder in path.parents[:3]:
        _sync(folder)


def read_header(file: BinaryIO) -> Checksums:
    """Read the header of a snapshot file, and return its checksums. Raises Damaged."""
    start = file.read(len(MAGIC) + HEADER.size)
    if len(start) < len(MAGIC) + HEADER.size or not start.startswith(MAGIC):
        raise Damaged("it does not begin with the snapshot header of this version of everstep")
    (size,) = HEADER.unpack_from(start, len(MAGIC))
    try:
        checksums = msgspec.msgpack.decode(file.read(min(size, MAX_MESSAGE_BYTES)), type=Checksums)
    except msgspec.DecodeError as error:
        raise Damaged(f"its header cannot be read: {error}") from error
    end = file.tell()
    expected = end + checksums.index_size + checksums.size
    if (found := file.seek(0, os.SEEK_END)) != expected:
        raise Damaged(f"it has {found:,} bytes instead of {expected:,}")
    file.seek(end)
    return checksums


def _on_disk(save: str) -> Iterator[SnapshotId]:
    for found in _matching(path_of(save, "everstep"), _FOLDER):
        yield SnapshotId(generation=int(found[2]), step=int(found[1]))


def _matching(folder: Path, pattern: re.Pattern[str]) -> list[re.Match[str]]:
    try:
        return [found for path in folder.iterdir() if (found := pattern.fullmatch(path.name))]
    except (FileNotFoundError, NotADirectoryError):
        return []


def _sync(folder: Path) -> None:
    # Some network file systems cannot sync a directory, and do not need to.
    with suppress(OSError):
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

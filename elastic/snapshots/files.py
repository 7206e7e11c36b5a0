"""Snapshots on disk, for a job that must end while too few GPUs are left to save a checkpoint.

A snapshot is a folder in SAVE/everstep with one file for each rank: a header with the checksums,
the index, and the buffer. A file gets its name once it is whole and synced, so a snapshot is
complete when the names of all ranks are there. Nobody has to seal it.
"""

from __future__ import annotations

import hashlib
import os
import re
import secrets
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

import msgspec

from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.snapshots.channel import MOST_MESSAGE_BYTES
from everstep.elastic.snapshots.checksums import Checksums, Damaged, blocks_of
from everstep.elastic.wire.server import HEADER, frame

MAGIC = b"everstep snapshot 1\n"
"""A file begins with this. The number is that of the format."""

_FOLDER = re.compile(r"snapshot-(\d+)-g(\d+)")
_FILE = re.compile(r"rank-(\d+)-of-(\d+)-([0-9a-f]+)\.share")


def newest_on_disk(
    save: str, counts: Callable[[SnapshotId], bool] = lambda _: True
) -> SnapshotId | None:
    """The complete snapshot with the highest step, of those that count; None if there is none."""
    # Generations are counted anew in each start of a job, so only steps can be compared.
    found = filter(counts, _on_disk(save))
    newest_first = sorted(found, key=lambda each: (each.step, each), reverse=True)
    return next((each for each in newest_first if share_files(each.folder_in(save))), None)


def remove_up_to(save: str, step: int) -> None:
    """Remove the snapshots, complete or not, that a checkpoint of `step` has made needless. What
    cannot be removed stays, and does no harm."""
    for snapshot in _on_disk(save):
        if snapshot.step <= step:
            shutil.rmtree(snapshot.folder_in(save), ignore_errors=True)


def share_files(folder: str) -> list[Path]:
    """The file of each rank in a snapshot's folder; empty unless the snapshot is complete."""
    starts: dict[tuple[int, str], dict[int, Path]] = {}
    for found in _matching(Path(folder), _FILE):
        files = starts.setdefault((int(found[2]), found[3]), {})
        files[int(found[1])] = Path(folder, found[0])
    for (world_size, _), files in sorted(starts.items()):
        if all(rank in files for rank in range(world_size)):
            return [files[rank] for rank in range(world_size)]
    return []


def share_name(rank: int, world_size: int, token: str) -> str:
    """The name of a rank's file. Two starts of a job may both write a snapshot of the same step and
    generation, and their files must not add up to a complete one: their tokens tell them apart."""
    start = hashlib.sha256(token.encode()).hexdigest()[:8]
    return f"rank-{rank:05}-of-{world_size:05}-{start}.share"


def write_share(path: Path, checksums: Checksums, index: bytes, buffer: memoryview) -> None:
    """Write a share atomically. Raises Damaged if it does not match its checksums, or OSError."""
    checksums.verify_index(index)
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(f"{path.name}.{secrets.token_hex(4)}.partial")
    try:
        with partial.open("wb") as file:
            file.write(MAGIC + frame(msgspec.msgpack.encode(checksums)))
            file.write(index)
            for number, block in enumerate(blocks_of(buffer)):
                checksums.verify_block(number, block)
                file.write(block)
            file.flush()
            os.fsync(file.fileno())
        partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)
    # The snapshot's folder and SAVE/everstep may be new too.
    for folder in path.parents[:3]:
        _sync(folder)


def read_header(file: BinaryIO) -> Checksums:
    """Read a share's file up to its index. Raises Damaged."""
    start = file.read(len(MAGIC) + HEADER.size)
    if len(start) < len(MAGIC) + HEADER.size or not start.startswith(MAGIC):
        raise Damaged("it does not begin as the snapshots of this version of everstep do")
    (size,) = HEADER.unpack_from(start, len(MAGIC))
    try:
        checksums = msgspec.msgpack.decode(file.read(min(size, MOST_MESSAGE_BYTES)), type=Checksums)
    except msgspec.DecodeError as error:
        raise Damaged(f"its header cannot be read: {error}") from error
    expected = file.tell() + checksums.index_size + checksums.size
    if (found := os.fstat(file.fileno()).st_size) != expected:
        raise Damaged(f"it has {found:,} bytes instead of {expected:,}")
    return checksums


def _on_disk(save: str) -> Iterator[SnapshotId]:
    for found in _matching(Path(save, "everstep"), _FOLDER):
        yield SnapshotId(generation=int(found[2]), step=int(found[1]))


def _matching(folder: Path, pattern: re.Pattern[str]) -> list[re.Match[str]]:
    try:
        return [found for path in folder.iterdir() if (found := pattern.fullmatch(path.name))]
    except (FileNotFoundError, NotADirectoryError):
        return []


def _sync(folder: Path) -> None:
    # Some network file systems cannot sync a folder, and have no need to.
    with suppress(OSError):
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)

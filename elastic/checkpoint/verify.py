"""Verifies every byte of a checkpoint against its checksums."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import BinaryIO

from xxhash import xxh3_64, xxh3_64_hexdigest

from everstep.elastic.checkpoint.folder import join, open_file, read_file, read_manifest
from everstep.elastic.checkpoint.manifest import (
    MANIFEST,
    CheckpointId,
    ChunkRecord,
    DamagedCheckpoint,
    FileRecord,
    Manifest,
    NewerFormat,
    ShardIndex,
    decode,
    index_file,
)

CHUNK_BYTES = 4 << 20


@dataclass(frozen=True, slots=True)
class Damage:
    """A defect in a checkpoint file. `chunk` is the affected part of a tensor, if it is known."""

    checkpoint: CheckpointId
    file: str
    chunk: ChunkRecord | None
    problem: str

    def __str__(self) -> str:
        chunk = f"chunk {self.chunk}: " if self.chunk else ""
        return f"{self.checkpoint.folder}/{self.file}: {chunk}{self.problem}"


def verify(location: str, checkpoint: CheckpointId) -> tuple[Damage, ...] | None:
    """Return all damage to a checkpoint, or None if the directory is not a checkpoint.

    Files that the manifest does not list are harmless, and are ignored.
    """
    folder = join(location, checkpoint.folder)
    try:
        manifest = read_manifest(folder)
        damages = tuple(_damages(checkpoint, folder, manifest))
        if damages:
            # The job may have deleted the checkpoint while it was being read.
            read_manifest(folder)
        return damages
    except FileNotFoundError:
        return None
    except (DamagedCheckpoint, NewerFormat, OSError) as error:
        problem = str(error).removeprefix(f"{join(folder, MANIFEST)}: ")
        return (Damage(checkpoint, MANIFEST, None, problem),)


def _damages(checkpoint: CheckpointId, folder: str, manifest: Manifest) -> Iterator[Damage]:
    indexes = {index_file(shard): shard for shard in manifest.shard_names()}
    chunks: dict[str, tuple[ChunkRecord, ...]] = {}
    # Indexes are read first, because they tell which tensor a damaged byte belongs to.
    for file in sorted(manifest.files, key=lambda file: file.name not in indexes):
        path = join(folder, file.name)
        try:
            with open_file(path) as opened:
                for chunk, problem in compare(opened, file, chunks.get(file.name, ())):
                    yield Damage(checkpoint, file.name, chunk, problem)
            if file.name in indexes:
                with suppress(DamagedCheckpoint):  # Found above, by its checksum.
                    chunks[indexes[file.name]] = decode(read_file(path), ShardIndex).chunks
        except FileNotFoundError:
            yield Damage(checkpoint, file.name, None, "the file is missing")
        except OSError as error:
            yield Damage(checkpoint, file.name, None, f"the file cannot be read: {error}")


def compare(
    opened: BinaryIO, file: FileRecord, chunks: tuple[ChunkRecord, ...]
) -> Iterator[tuple[ChunkRecord | None, str]]:
    """Yield each defect of a file, with the affected chunk if `chunks` locates it."""
    whole = xxh3_64()
    size = 0
    located = False
    for chunk in chunks:
        data = opened.read(chunk.length)
        whole.update(data)
        size += len(data)
        if len(data) < chunk.length:
            problem = f"only {len(data)} of its {chunk.length} bytes are present"
        elif (checksum := xxh3_64_hexdigest(data)) != chunk.checksum:
            problem = f"its checksum is {checksum} instead of {chunk.checksum}"
        else:
            continue
        located = True
        yield chunk, problem
    while data := opened.read(CHUNK_BYTES):
        whole.update(data)
        size += len(data)
    if size != file.size:
        yield None, f"the file has {size} bytes instead of {file.size}"
    elif whole.hexdigest() != file.checksum and not located:
        yield None, f"its checksum is {whole.hexdigest()} instead of {file.checksum}"

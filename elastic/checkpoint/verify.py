"""Reads every byte of a checkpoint and names what is not as it was written."""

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
    """What is wrong in a file of a checkpoint; `chunk` is the part of a tensor that it hits."""

    checkpoint: CheckpointId
    file: str
    chunk: ChunkRecord | None
    problem: str

    def __str__(self) -> str:
        chunk = f"region {self.chunk}: " if self.chunk else ""
        return f"{self.checkpoint.folder}/{self.file}: {chunk}{self.problem}"


def verify(location: str, checkpoint: CheckpointId) -> tuple[Damage, ...] | None:
    """Every damage to a checkpoint, () if it is sound; None if the folder is no checkpoint.

    Files that the manifest does not name do no harm, and are not looked at.
    """
    folder = join(location, checkpoint.folder)
    try:
        manifest = read_manifest(folder)
        damages = tuple(_damages(checkpoint, folder, manifest))
        if damages:
            # Its job may have removed it while it was read.
            read_manifest(folder)
        return damages
    except FileNotFoundError:
        return None
    except (DamagedCheckpoint, NewerFormat, OSError) as error:
        problem = str(error).removeprefix(f"{join(folder, MANIFEST)}: ")
        return (Damage(checkpoint, MANIFEST, None, problem),)


def _damages(checkpoint: CheckpointId, folder: str, manifest: Manifest) -> Iterator[Damage]:
    indexes = {index_file(share): share for share in manifest.shares()}
    chunks: dict[str, tuple[ChunkRecord, ...]] = {}
    # Indexes come first: they say which tensor a damage to a share hits.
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
            yield Damage(checkpoint, file.name, None, "it is missing")
        except OSError as error:
            yield Damage(checkpoint, file.name, None, f"it cannot be read: {error}")


def compare(
    opened: BinaryIO, file: FileRecord, chunks: tuple[ChunkRecord, ...]
) -> Iterator[tuple[ChunkRecord | None, str]]:
    """What is wrong with a file, and in which of its regions, as far as they are known."""
    whole = xxh3_64()
    size = 0
    located = False
    for chunk in chunks:
        data = opened.read(chunk.length)
        whole.update(data)
        size += len(data)
        if len(data) < chunk.length:
            problem = f"{len(data)} of its {chunk.length} bytes are there"
        elif (checksum := xxh3_64_hexdigest(data)) != chunk.checksum:
            problem = f"its checksum is {checksum}, and was {chunk.checksum}"
        else:
            continue
        located = True
        yield chunk, problem
    while data := opened.read(CHUNK_BYTES):
        whole.update(data)
        size += len(data)
    if size != file.size:
        yield None, f"it has {size} bytes, and had {file.size}"
    elif whole.hexdigest() != file.checksum and not located:
        yield None, f"its checksum is {whole.hexdigest()}, and was {file.checksum}"

"""Verifies every byte of a checkpoint against its checksums."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import BinaryIO

from xxhash import xxh3_64, xxh3_64_hexdigest

from everstep.elastic.checkpoint.folder import join, open_file
from everstep.trainer.tools.migration.manifest import (
    MANIFEST,
    ChunkRecord,
    DamagedCheckpoint,
    FileRecord,
    Manifest,
    ShardIndex,
    index_file,
    read_manifest,
    read_record,
)

CHUNK_BYTES = 4 << 20


def verify(folder: str) -> list[str] | None:
    """Return each defect of a checkpoint after its file's name, or None if it has no manifest.

    Files that the manifest does not list are harmless, and are ignored.
    """
    try:
        return list(_damages(folder, read_manifest(folder)))
    except FileNotFoundError:
        return None
    except (DamagedCheckpoint, OSError) as error:
        return [f"{MANIFEST}: {str(error).removeprefix(f'{join(folder, MANIFEST)}: ')}"]


def _damages(folder: str, manifest: Manifest) -> Iterator[str]:
    for file in manifest.files:
        chunks: tuple[ChunkRecord, ...] = ()
        if file.name.endswith(".distcp"):
            # The index tells which tensor a damaged byte belongs to. It is verified in its turn.
            with suppress(DamagedCheckpoint, OSError):
                chunks = read_record(join(folder, index_file(file.name)), ShardIndex).chunks
        try:
            with open_file(join(folder, file.name)) as opened:
                yield from (f"{file.name}: {problem}" for problem in _compare(opened, file, chunks))
        except FileNotFoundError:
            yield f"{file.name}: the file is missing"
        except OSError as error:
            yield f"{file.name}: the file cannot be read: {error}"


def _compare(opened: BinaryIO, file: FileRecord, chunks: tuple[ChunkRecord, ...]) -> Iterator[str]:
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
        yield f"chunk {chunk}: {problem}"
    while data := opened.read(CHUNK_BYTES):
        whole.update(data)
        size += len(data)
    if size != file.size:
        yield f"the file has {size} bytes instead of {file.size}"
    elif whole.hexdigest() != file.checksum and not located:
        yield f"its checksum is {whole.hexdigest()} instead of {file.checksum}"

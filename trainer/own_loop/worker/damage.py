"""Deliberate corruption of a checkpoint's files, as a failing disk would cause it."""

from __future__ import annotations

from everstep.elastic.checkpoint.folder import join, new_file, read_file, read_manifest
from everstep.elastic.checkpoint.manifest import (
    MANIFEST,
    ShardIndex,
    StateKind,
    decode,
    index_file,
)
from everstep.elastic.faults.schema import Fault, FaultInjection


def find(folder: str, fault: Fault) -> tuple[str, int] | None:
    """Return the checkpoint file that `fault` corrupts, and the byte offset in it.

    Returns None if the checkpoint lacks the file or tensor that the fault names. Raises OSError.
    """
    manifest = read_manifest(folder)
    tensor = fault.text("tensor") or StateKind.MASTER.of(manifest.tensors[0].name)
    name = fault.text("file")
    if name is not None:
        names = {MANIFEST, *(file.name for file in manifest.files)}
        return (name, len(read_file(join(folder, name))) // 2) if name in names else None
    for shard in manifest.shard_names():
        for chunk in decode(read_file(join(folder, index_file(shard))), ShardIndex).chunks:
            if chunk.tensor == tensor:
                return shard, chunk.begin + chunk.length // 2
    return None


def damage(folder: str, fault: Fault) -> None:
    """Truncate the checkpoint file that `fault` names, or flip one bit of it. Raises OSError."""
    found = find(folder, fault)
    assert found is not None, "The checkpoint must have the file or tensor that the fault names."
    name, at = found
    content = bytearray(read_file(join(folder, name)))
    if fault.kind is FaultInjection.TORN_FILE:
        del content[at:]
    else:
        assert fault.kind is FaultInjection.BITFLIP, fault
        content[at] ^= 1
    with new_file(join(folder, name)) as file:
        file.write(content)

"""Stored bytes of a checkpoint that are damaged on purpose, as a failing disk would damage them."""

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
    """The file of a complete checkpoint that `fault` damages, and at which byte; None: the
    checkpoint does not have what it names. Raises OSError."""
    manifest = read_manifest(folder)
    tensor = fault.text("tensor") or StateKind.MASTER.of(manifest.tensors[0].name)
    name = fault.text("file")
    if name is not None:
        names = {MANIFEST, *(file.name for file in manifest.files)}
        return (name, len(read_file(join(folder, name))) // 2) if name in names else None
    for share in manifest.shares():
        for chunk in decode(read_file(join(folder, index_file(share))), ShardIndex).chunks:
            if chunk.tensor == tensor:
                return share, chunk.begin + chunk.length // 2
    return None


def damage(folder: str, fault: Fault) -> None:
    """Cut the file that `find` finds, or change a bit of it. Raises OSError."""
    found = find(folder, fault)
    assert found is not None, "only what was found is damaged"
    name, at = found
    content = bytearray(read_file(join(folder, name)))
    if fault.kind is FaultInjection.TORN_FILE:
        del content[at:]
    else:
        assert fault.kind is FaultInjection.BITFLIP, fault
        content[at] ^= 1
    with new_file(join(folder, name)) as file:
        file.write(content)

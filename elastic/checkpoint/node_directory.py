"""A node's directory of node-local checkpoints (`elastic.checkpoint.node_local`).

The directory has a subdirectory for each node that wrote there, which has one for each checkpoint.
So nodes may share a disk, and a host that gets a new node number still finds what it wrote.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from everstep.elastic.checkpoint.folder import (
    folders,
    join,
    new_file,
    read_manifest,
    remove,
    written_shard,
)
from everstep.elastic.checkpoint.manifest import (
    MANIFEST,
    CheckpointId,
    DamagedCheckpoint,
    Manifest,
    NewerFormat,
    encode,
    index_file,
)
from everstep.elastic.checkpoint.node_local import LocalCheckpoint


def node_folder(node: int) -> str:
    """Return the name of the subdirectory that `node` writes to."""
    return f"node{node}"


def finalize_local_checkpoint(folder: str, manifest: Manifest) -> Manifest:
    """Write and return the manifest of a node-local checkpoint whose shards are all in `folder`.

    `manifest` describes what was saved, and its files are filled in here. Raises DamagedCheckpoint
    if a shard is incomplete, and OSError.
    """
    present = {path.name for path in Path(folder).iterdir()}
    files = [
        record
        for shard in manifest.shard_names()
        if index_file(shard) in present
        for record in written_shard(folder, shard).files
    ]
    part = replace(manifest, files=tuple(files))
    with new_file(join(folder, MANIFEST)) as file:
        file.write(encode(part))
    return part


class Listing(NamedTuple):
    """The node-local checkpoints in a directory, and the errors of unreadable subdirectories."""

    parts: tuple[LocalCheckpoint, ...]
    problems: tuple[str, ...]


def list_local_checkpoints(directory: str) -> Listing:
    """List the node-local checkpoints in a directory, which need not exist.

    Raises OSError if the directory cannot be read.
    """
    parts: list[LocalCheckpoint] = []
    problems: list[str] = []
    for location in _locations(directory):
        try:
            checkpoints = folders(str(location))
        except OSError as error:
            problems.append(str(error))
            continue
        for checkpoint in checkpoints:
            try:
                parts.append(_part(location, checkpoint))
            except (FileNotFoundError, DamagedCheckpoint, NewerFormat):
                # The save is unfinished, abandoned or unusable.
                pass
            except OSError as error:
                problems.append(str(error))
    return Listing(tuple(parts), tuple(problems))


def remove_local_checkpoints(
    directory: str, kept: Collection[CheckpointId], before: CheckpointId
) -> None:
    """Remove all saves older than `before`, complete or not, except `kept`. Raises OSError."""
    for location in _locations(directory):
        for checkpoint in folders(str(location)):
            if checkpoint.precedes(before) and checkpoint not in kept:
                remove(str(location), checkpoint)


def _locations(directory: str) -> list[Path]:
    try:
        # Unlike `glob`, `iterdir` raises if the directory cannot be read.
        return sorted(path for path in Path(directory).iterdir() if path.name.startswith("node"))
    except FileNotFoundError:
        return []


def _part(location: Path, checkpoint: CheckpointId) -> LocalCheckpoint:
    """Describe one node-local checkpoint. Raises the same errors as `read_manifest`."""
    manifest = read_manifest(str(location / checkpoint.folder))
    folder = f"{location.name}/{checkpoint.folder}"
    total = len(manifest.shard_names())
    return LocalCheckpoint(
        checkpoint, folder, manifest.present_shards, total, manifest.size, manifest.position
    )

"""The directory of a node for parts of checkpoints (`elastic.checkpoint.node_local`).

It has a folder for each node that wrote there, with one folder for each checkpoint. So nodes may
share a disk, and a host that gets another number finds what it wrote before.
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
    written_share,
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
    """Name of the folder that `node` writes to."""
    return f"node{node}"


def finalize_part(folder: str, manifest: Manifest) -> Manifest:
    """Write the manifest of a part, once all of its shares are in `folder`; returns it.

    `manifest` says what was saved; its files are filled in here. Raises DamagedCheckpoint if a
    share is not whole, and OSError.
    """
    there = {path.name for path in Path(folder).iterdir()}
    files = [
        record
        for share in manifest.shares()
        if index_file(share) in there
        for record in written_share(folder, share).files
    ]
    part = replace(manifest, files=tuple(files))
    with new_file(join(folder, MANIFEST)) as file:
        file.write(encode(part))
    return part


class Listing(NamedTuple):
    """The parts in a directory, and the problems of folders that cannot be read."""

    parts: tuple[LocalCheckpoint, ...]
    problems: tuple[str, ...]


def list_parts(directory: str) -> Listing:
    """What a directory has; nothing if it does not exist. Raises OSError if it cannot be read."""
    parts: list[LocalCheckpoint] = []
    problems: list[str] = []
    for location in _locations(directory):
        try:
            checkpoints = folders(str(location))
        except OSError as error:
            problems.append(str(error))
            continue
        for each in checkpoints:
            try:
                parts.append(_part(location, each))
            except (FileNotFoundError, DamagedCheckpoint, NewerFormat):
                # A save that is under way, or was given up, or is of no use here.
                pass
            except OSError as error:
                problems.append(str(error))
    return Listing(tuple(parts), tuple(problems))


def remove_parts(directory: str, kept: Collection[CheckpointId], before: CheckpointId) -> None:
    """Remove all that is older than `before`, whole or not, but for the checkpoints in `kept`.

    Raises OSError.
    """
    for location in _locations(directory):
        for each in folders(str(location)):
            if each.precedes(before) and each not in kept:
                remove(str(location), each)


def _locations(directory: str) -> list[Path]:
    try:
        # Unlike `glob`, this says so if the directory cannot be read.
        return sorted(path for path in Path(directory).iterdir() if path.name.startswith("node"))
    except FileNotFoundError:
        return []


def _part(location: Path, checkpoint: CheckpointId) -> LocalCheckpoint:
    """What a node has of a checkpoint. Raises what `read_manifest` does."""
    manifest = read_manifest(str(location / checkpoint.folder))
    folder, total = f"{location.name}/{checkpoint.folder}", len(manifest.shares())
    return LocalCheckpoint(
        checkpoint, folder, manifest.present_shares, total, manifest.size, manifest.position
    )

"""Checkpoints whose files are on the disks of the nodes that wrote them.

Pure. Each node has a *part* of such a checkpoint: a folder with the shares of its workers and a
manifest, which says what belongs to the checkpoint and names the files that are here. The nodes
that are there have a checkpoint if their parts have all of its shares.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping

import msgspec

from everstep.elastic.checkpoint.manifest import CheckpointId


class LocalCheckpoint(msgspec.Struct, frozen=True, array_like=True):
    """What a node has of `checkpoint`, in `folder`, a path below the node's directory.

    `shares` are the names of their files, and `total` counts those of the whole checkpoint. `size`
    is that of all files here, in bytes. `next_sample` is the manifest's.
    """

    checkpoint: CheckpointId
    folder: str
    shares: tuple[str, ...]
    total: int
    size: int
    next_sample: int | None = None


class CheckpointSource(msgspec.Struct, frozen=True, array_like=True):
    """Where `shares` can be read: in the `folder` that the agent at `address` serves
    (`elastic.checkpoint.served_files`)."""

    address: str
    folder: str
    shares: tuple[str, ...]


def whole_checkpoints(parts: Iterable[LocalCheckpoint]) -> frozenset[CheckpointId]:
    """The checkpoints of which these parts have all shares."""
    shares: defaultdict[tuple[CheckpointId, int], set[str]] = defaultdict(set)
    for part in parts:
        shares[part.checkpoint, part.total].update(part.shares)
    return frozenset(each for (each, total), names in shares.items() if len(names) == total)


def sources(
    parts: Mapping[str, Iterable[LocalCheckpoint]], checkpoint: CheckpointId
) -> tuple[CheckpointSource, ...]:
    """Where each share of a checkpoint can be read; `parts` are those of each agent's address."""
    known: set[str] = set()
    found: list[CheckpointSource] = []
    for address, held in parts.items():
        for part in held:
            if part.checkpoint == checkpoint and (new := set(part.shares) - known):
                known |= new
                found.append(CheckpointSource(address, part.folder, tuple(sorted(new))))
    return tuple(found)

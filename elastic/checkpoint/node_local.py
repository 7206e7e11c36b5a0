"""Checkpoints whose files are on the local disks of the nodes that wrote them.

This module does no I/O. Each node has a node-local checkpoint: a directory with its workers'
checkpoint shards, and a manifest that describes the whole checkpoint but lists only the local
files. A checkpoint can be loaded if the available nodes together have all of its shards.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping

import msgspec

from everstep.elastic.checkpoint.manifest import CheckpointId


class LocalCheckpoint(msgspec.Struct, frozen=True, array_like=True):
    """The files of `checkpoint` that one node has on its local disk."""

    checkpoint: CheckpointId
    folder: str
    """The path of the files, relative to the node's directory."""
    shares: tuple[str, ...]
    """The file names of the checkpoint shards on this node."""
    total: int
    """The number of shards in the whole checkpoint."""
    size: int
    """The size of this node's files, in bytes."""
    next_sample: int | None = None
    """The index of the first sample after the checkpoint, if its manifest records one."""


class CheckpointSource(msgspec.Struct, frozen=True, array_like=True):
    """A directory from which checkpoint shards can be read over the network.

    The agent at `address` serves `folder` (`elastic.checkpoint.served_files`), which contains the
    shards named in `shares`.
    """

    address: str
    folder: str
    shares: tuple[str, ...]


def complete_checkpoints(parts: Iterable[LocalCheckpoint]) -> frozenset[CheckpointId]:
    """Return the checkpoints whose shards are all present across these nodes' local disks."""
    shares: defaultdict[tuple[CheckpointId, int], set[str]] = defaultdict(set)
    for part in parts:
        shares[part.checkpoint, part.total].update(part.shares)
    return frozenset(
        checkpoint for (checkpoint, total), names in shares.items() if len(names) == total
    )


def sources(
    parts: Mapping[str, Iterable[LocalCheckpoint]], checkpoint: CheckpointId
) -> tuple[CheckpointSource, ...]:
    """Choose the node from which to read each shard of a checkpoint that is on local disks.

    `parts` maps the address of each node's agent to the checkpoints on that node's disk.
    """
    known: set[str] = set()
    found: list[CheckpointSource] = []
    for address, held in parts.items():
        for part in held:
            if part.checkpoint == checkpoint and (new := set(part.shares) - known):
                known |= new
                found.append(CheckpointSource(address, part.folder, tuple(sorted(new))))
    return tuple(found)

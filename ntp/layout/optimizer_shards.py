"""Equal shards of a model's state, which data-parallel replicas divide among themselves.

An `OptimizerShard` identifies a shard of the distributed optimizer (`ntp.uneven.layout.buckets`).
It also identifies the part of a checkpoint that one replica writes when every replica holds the
whole state (`ntp.uneven.layout.checkpoint_shards`).

`atoms_of_part` computes these checkpoint shards. It groups the tensors by shape, which puts the
same weight of all layers in one group. For each TP rank at the full TP degree, it concatenates the
rank's shards of a group's tensors, and splits the result evenly among the replicas. A checkpoint
shard therefore consists mostly of whole layers and has few separate slices, whatever the number of
shards.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class OptimizerShard:
    """Shard `number`, counted from 0, of `count` equal shards."""

    number: int
    count: int

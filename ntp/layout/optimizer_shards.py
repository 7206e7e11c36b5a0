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

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from everstep.ntp.layout.atoms import Axis, TensorSpec
from everstep.ntp.layout.geometry import AxisBaseShards
from everstep.ntp.layout.ranges import EvenParts, Range, intersect


@dataclass(frozen=True, slots=True)
class OptimizerShard:
    """Shard `number`, counted from 0, of `count` equal shards."""

    number: int
    count: int


def atoms_of_part(
    specs: Iterable[TensorSpec], base_shards: Iterable[AxisBaseShards], part: OptimizerShard
) -> Mapping[str, tuple[Range, ...]]:
    """Return, by name, the ranges of each tensor-parallel tensor that one replica checkpoints.

    `part` says which of the equal checkpoint shards the replica writes. The ranges count sharding
    units, such as KV groups, and are ascending. All TP ranks must pass the tensors of their
    pipeline stage as `specs`, in the same order.
    """
    lines: defaultdict[tuple[Axis, tuple[int, ...]], list[str]] = defaultdict(list)
    for spec in specs:
        if spec.axis is not None:
            lines[spec.axis, spec.shape].append(spec.name)
    of_axis = dict(base_shards)
    found: dict[str, list[Range]] = {name: [] for names in lines.values() for name in names}
    for turn, ((axis, _), names) in enumerate(lines.items()):
        for slot, home in enumerate(of_axis[axis]):
            # With few atoms, rotate which shards are the larger ones for each slot and line.
            cuts = EvenParts(len(home) * len(names), part.count, turn=turn + slot)
            start = cuts.bound(part.number)
            stop = cuts.bound(part.number + 1)
            if start == stop:
                continue
            for index in range(start // len(home), -(-stop // len(home))):
                begin = index * len(home)
                within = intersect(Range(start, stop), Range(begin, begin + len(home)))
                assert within is not None, (start, stop, begin)
                shift = home.start - begin
                found[names[index]].append(Range(within.start + shift, within.stop + shift))
    return {name: tuple(ranges) for name, ranges in found.items()}

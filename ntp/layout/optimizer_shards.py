"""Equal shards of a model's state, which replicas divide among themselves.

An `OptimizerShard` identifies a shard of the distributed optimizer (`ntp.layout.buckets`). It also
identifies the part of a checkpoint that one replica writes when every replica holds the whole state
(`ntp.layout.checkpoint_shards`).

`atoms_of_part` computes these checkpoint shards. Tensors of the same shape, such as the same weight
in all layers, are lined up for each base shard: first its sharding units (atoms) of the first
tensor, then its atoms of the next one. Each line is split evenly, so a shard consists mostly of
whole layers and has few chunks, whatever the number of shards.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from everstep.ntp.layout.atoms import Axis, TensorSpec
from everstep.ntp.layout.geometry import AxisHomes
from everstep.ntp.layout.ranges import EvenParts, Range, intersect


@dataclass(frozen=True, slots=True)
class OptimizerShard:
    """Shard `number`, counted from 0, of `count` equal shards."""

    number: int
    count: int


def atoms_of_part(
    specs: Iterable[TensorSpec], homes: Iterable[AxisHomes], part: OptimizerShard
) -> Mapping[str, tuple[Range, ...]]:
    """Return the sharding units (atoms) of each TP tensor in one checkpoint shard, ascending.

    All TP slots must pass the same `specs`, which are the tensors of their stage, in the same
    order.
    """
    lines: defaultdict[tuple[Axis, tuple[int, ...]], list[str]] = defaultdict(list)
    for spec in specs:
        if spec.axis is not None:
            lines[spec.axis, spec.shape].append(spec.name)
    of_axis = dict(homes)
    found: dict[str, list[Range]] = {name: [] for names in lines.values() for name in names}
    for turn, ((axis, _), names) in enumerate(lines.items()):
        for slot, home in enumerate(of_axis[axis]):
            # With few atoms, rotate which shards are the larger ones for each slot and line.
            cuts = EvenParts(len(home) * len(names), part.count, turn=turn + slot)
            start, stop = cuts.bound(part.number), cuts.bound(part.number + 1)
            if start == stop:
                continue
            for index in range(start // len(home), -(-stop // len(home))):
                begin = index * len(home)
                within = intersect(Range(start, stop), Range(begin, begin + len(home)))
                assert within is not None, (start, stop, begin)
                shift = home.start - begin
                found[names[index]].append(Range(within.start + shift, within.stop + shift))
    return {name: tuple(ranges) for name, ranges in found.items()}

"""Equal parts of a model's state, which replicas divide among themselves.

A `OptimizerShard` names a shard of the distributed optimizer (`ntp.layout.buckets`), or what one
replica writes of a checkpoint when every replica holds all of the state
(`ntp.layout.checkpoint_shards`).

`atoms_of_part` cuts the latter. Tensors of one shape, such as those of all layers, form one line:
for each home slot, its atoms of the first tensor, then those of the next one. Each line is cut
evenly, so a part consists mostly of whole layers and has few regions, whatever the number of parts.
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
    """Part `number`, from 0, of `count`."""

    number: int
    count: int


def atoms_of_part(
    specs: Iterable[TensorSpec], homes: Iterable[AxisHomes], part: OptimizerShard
) -> Mapping[str, tuple[Range, ...]]:
    """The atoms of a part, ascending, for each tensor that is cut.

    All slots must give the same `specs`, those of their stage, in the same order.
    """
    lines: defaultdict[tuple[Axis, tuple[int, ...]], list[str]] = defaultdict(list)
    for spec in specs:
        if spec.axis is not None:
            lines[spec.axis, spec.shape].append(spec.name)
    of_axis = dict(homes)
    found: dict[str, list[Range]] = {name: [] for names in lines.values() for name in names}
    for turn, ((axis, _), names) in enumerate(lines.items()):
        for slot, home in enumerate(of_axis[axis]):
            # Where atoms are few, the larger parts are others on the next slot and line.
            cuts = EvenParts(len(home) * len(names), part.count, turn=turn + slot)
            start, stop = cuts.bound(part.number), cuts.bound(part.number + 1)
            if start == stop:
                continue
            for place in range(start // len(home), -(-stop // len(home))):
                begin = place * len(home)
                within = intersect(Range(start, stop), Range(begin, begin + len(home)))
                assert within is not None, (start, stop, begin)
                shift = home.start - begin
                found[names[place]].append(Range(within.start + shift, within.stop + shift))
    return {name: tuple(ranges) for name, ranges in found.items()}

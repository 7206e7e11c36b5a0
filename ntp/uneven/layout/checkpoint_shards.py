"""Divides the writing of a checkpoint among ranks, for state that every replica holds.

Each data-parallel replica writes an equal part of the tensor-parallel tensors, so all nodes write
about the same number of bytes. Within a replica, each element is written by the TP rank that owns
it. Replicated tensors are small, so one rank writes each of them whole.

The division follows from the parallel layout alone, so ranks need not negotiate it when they save.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from everstep.ntp.layout.atoms import Axis, TensorSpec
from everstep.ntp.layout.boxes import Box
from everstep.ntp.layout.geometry import AxisBaseShards, ParallelLayout, SlotRef
from everstep.ntp.layout.optimizer_shards import OptimizerShard
from everstep.ntp.layout.ranges import EvenParts, Range, intersect, merged
from everstep.ntp.uneven.layout.buckets import atom_box


def checkpoint_shard(
    specs: Sequence[TensorSpec], layout: ParallelLayout, writer: SlotRef
) -> dict[str, list[Box]]:
    """Return, by tensor name, the checkpoint slices that are assigned to the rank `writer`.

    A slice of a tensor-parallel tensor is assigned to a whole replica, and each TP rank saves only
    the elements that it holds. `specs` are the tensors of one pipeline stage, and must be the same
    for all TP ranks. Raises ValueError if the writer's replica is not in the layout.
    """
    position = layout.replicas.index(layout.replica(writer.replica))
    within = atoms_of_part(
        specs, layout.base_shards, OptimizerShard(position, len(layout.replicas))
    )
    boxes = {e.name: [atom_box(e, run) for run in merged(within.get(e.name, ()))] for e in specs}
    slots = layout.slots()
    replicated = [spec for spec in specs if spec.axis is None]
    for number, spec in enumerate(replicated):
        if slots[number % len(slots)] == writer:
            boxes[spec.name].append(Box((0,) * len(spec.shape), spec.shape))
    return boxes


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

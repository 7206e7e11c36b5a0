"""Divides the writing of a checkpoint among ranks, for state that every replica holds.

Each data-parallel replica writes an equal part of the tensor-parallel tensors, so all nodes write
about the same number of bytes. Within a replica, each element is written by the TP rank that owns
it. Replicated tensors are small, so one rank writes each of them whole.

The division follows from the parallel layout alone, so ranks need not negotiate it when they save.
"""

from __future__ import annotations

from collections.abc import Sequence

from everstep.ntp.layout.atoms import TensorSpec
from everstep.ntp.layout.boxes import Box
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef
from everstep.ntp.layout.optimizer_shards import OptimizerShard, atoms_of_part
from everstep.ntp.layout.ranges import merged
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

"""Divides the writing of a checkpoint among ranks, for state that every replica holds.

Any replica could write any of that state. Each replica writes an equal part of the tensor-parallel
tensors, from the ranks that own these sharding units (atoms) at its TP degree, so all nodes write
about the same number of bytes. Replicated tensors are small, so one rank writes each of them whole.

The checkpoint shards follow from the layout alone, so ranks need not negotiate them when they save.
"""

from __future__ import annotations

from collections.abc import Sequence

from everstep.ntp.layout.atoms import TensorSpec
from everstep.ntp.layout.buckets import atom_box
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef
from everstep.ntp.layout.guest_routes import Box
from everstep.ntp.layout.optimizer_shards import OptimizerShard, atoms_of_part
from everstep.ntp.layout.ranges import merged


def checkpoint_shard(
    specs: Sequence[TensorSpec], layout: ParallelLayout, writer: SlotRef
) -> dict[str, list[Box]]:
    """Return the slices (boxes) of each tensor within which the rank `writer` saves what it holds.

    `specs` are the tensors of one pipeline stage, and must be the same for all TP slots. Raises
    ValueError if the writer's replica is not in the layout.
    """
    position = layout.replicas.index(layout.replica(writer.replica))
    within = atoms_of_part(specs, layout.homes, OptimizerShard(position, len(layout.replicas)))
    boxes = {e.name: [atom_box(e, run) for run in merged(within.get(e.name, ()))] for e in specs}
    slots = layout.slots()
    replicated = [spec for spec in specs if spec.axis is None]
    for number, spec in enumerate(replicated):
        if slots[number % len(slots)] == writer:
            boxes[spec.name].append(Box((0,) * len(spec.shape), spec.shape))
    return boxes

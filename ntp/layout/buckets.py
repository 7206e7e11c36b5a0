"""Which tensors share a bucket of megatron-core's DDP, and where its reduce-scatter cuts one. Pure.

Replicas at different degrees exchange gradients bucket by bucket, so all must put the same tensors
together. A bucket is therefore closed by the size that its tensors have at full degree, and never
by the size of a local one.

With the distributed optimizer, each of the `OptimizerShard.count` replicas of an optimizer instance
has an equal run of each bucket, which may begin and end within a row. `part_elements` computes
these runs for any rank, with DDP's padding; `ntp.sync.ddp` checks them against the real buffers.
Replicated tensors are small, and every rank has all of their state.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from math import lcm
from typing import Final, NamedTuple

from everstep.ntp.layout.atoms import Axis, TensorSpec, Update
from everstep.ntp.layout.geometry import ShardMap
from everstep.ntp.layout.guest_routes import Box, boxes_of
from everstep.ntp.layout.model_metadata import EMBEDDING
from everstep.ntp.layout.optimizer_shards import OptimizerShard
from everstep.ntp.layout.ranges import Range

PARAMETER_ALIGNMENT: Final = 64
BUCKET_ALIGNMENT: Final = 128

Bucket = tuple[TensorSpec, ...]
"""Tensors in the model's order. All are replicated or none is, and all are updated alike."""


Boxes = Mapping[str, Sequence[Box]]
"""Parts of whole tensors, by their names. Those of one tensor do not overlap."""


def plan_buckets(specs: Sequence[TensorSpec], tp_base: int, elements: int) -> list[Bucket]:
    """Group the tensors of a stage into buckets; each is closed once it has so many `elements`.

    The embedding has a bucket of its own, so that two stages that share it reduce it to the same
    bits, whatever else they hold.
    """
    kinds: defaultdict[tuple[bool, Update, bool], list[TensorSpec]] = defaultdict(list)
    for spec in specs:
        kinds[spec.axis is None, spec.update, spec.name == EMBEDDING].append(spec)
    buckets: list[Bucket] = []
    for alike in kinds.values():
        size = elements
        for blocks in reversed(parameters_of(alike)):
            if size >= elements:
                buckets.append(())
                size = 0
            buckets[-1] = (*blocks, *buckets[-1])
            size += sum(_size_at_full_degree(spec, tp_base) for spec in blocks)
    return buckets


def in_backward_order(buckets: Sequence[Bucket], specs: Sequence[TensorSpec]) -> list[Bucket]:
    """The buckets in the order in which all ranks reduce them; `specs` have the model's order.

    The gradients of a bucket are complete with those of its first tensor. Nothing reports buckets
    without trained parameters as complete, so they come last, where they delay no other.
    """
    position = {spec.name: number for number, spec in enumerate(specs)} | {EMBEDDING: -1}
    return sorted(
        buckets, key=lambda each: (each[0].update is not Update.GRADIENT, -position[each[0].name])
    )


def parameters_of(specs: Sequence[TensorSpec]) -> list[tuple[TensorSpec, ...]]:
    """The blocks of each parameter. Most parameters are a single block."""
    return [tuple(blocks) for _, blocks in groupby(specs, lambda spec: spec.parameter)]


def _size_at_full_degree(spec: TensorSpec, tp_base: int) -> int:
    if spec.axis is None:
        return spec.atom_elements
    return spec.elements(spec.shape[spec.atom_dim]) // tp_base


def owned_atoms(spec: TensorSpec, shards: ShardMap, slot: int) -> tuple[Range, ...]:
    """The atoms that a slot has of a tensor, in storage order; () for a replicated tensor."""
    return () if spec.axis is None else shards.owned(spec.axis, slot)


def bucket_places(bucket: Bucket, shards: ShardMap, slot: int) -> Mapping[str, range]:
    """Where each tensor lies in the slot's buffer of a bucket."""
    places, start = {}, 0
    for blocks in reversed(parameters_of(bucket)):
        start += -start % PARAMETER_ALIGNMENT
        for spec in blocks:
            size = spec.elements(sum(map(len, owned_atoms(spec, shards, slot))))
            places[spec.name] = range(start, start := start + size)
    return places


def part_elements(
    bucket: Bucket, shards: ShardMap, slot: int, part: OptimizerShard
) -> Mapping[str, range]:
    """The elements of each of the slot's flattened tensors that are in a part of a bucket."""
    places = bucket_places(bucket, shards, slot)
    size = max(each.stop for each in places.values())
    length = (size + -size % lcm(part.count, BUCKET_ALIGNMENT)) // part.count
    start, stop = part.number * length, (part.number + 1) * length
    return {
        name: range(len(place))[max(0, start - place.start) : max(0, stop - place.start)]
        for name, place in places.items()
    }


class LocalBox(NamedTuple):
    """Elements of a tensor: their `box` in the whole tensor, and the index at which that begins
    in a slot's local tensor."""

    box: Box
    local_start: tuple[int, ...]


def local_boxes(spec: TensorSpec, owned: Sequence[Range], elements: range) -> Iterator[LocalBox]:
    """These `elements` of the flattened local tensor of a slot that owns the atoms `owned`."""
    shape = spec.local_shape(sum(map(len, owned)))
    for local in boxes_of(shape, elements):
        if spec.axis is None:
            yield LocalBox(local, local.start)
        before = 0
        for atoms in owned:
            origin = [0] * len(shape)
            origin[spec.atom_dim] = before
            found = local.common(Box(tuple(origin), spec.local_shape(len(atoms))))
            origin[spec.atom_dim] = atoms.start - before
            if found.size:
                yield LocalBox(found.moved(origin), found.start)
            before += len(atoms)


def part_boxes(
    buckets: Iterable[Bucket], shards: ShardMap, slot: int, part: OptimizerShard | None
) -> Boxes:
    """The boxes of the whole tensors that a slot has in a part of these buckets; None: in all."""
    found = {}
    for bucket in buckets:
        cut = part if part is not None and bucket[0].axis is not None else OptimizerShard(0, 1)
        held = part_elements(bucket, shards, slot, cut)
        for spec in bucket:
            boxes = local_boxes(spec, owned_atoms(spec, shards, slot), held[spec.name])
            found[spec.name] = [each.box for each in boxes]
    return found


def atom_boxes(specs: Iterable[TensorSpec], atoms: Mapping[Axis | None, Sequence[Range]]) -> Boxes:
    """These atoms in every tensor of their axis. The axis None stands for replicated tensors."""
    runs: Mapping[Axis | None, Sequence[Range]] = {**atoms, None: [Range(0, 1)]}
    return {e.name: [atom_box(e, run) for run in runs[e.axis]] for e in specs if e.axis in atoms}


def atom_box(spec: TensorSpec, atoms: Range) -> Box:
    """A run of atoms in the whole tensor."""
    start = tuple(atoms.start * (dim == spec.atom_dim) for dim in range(len(spec.shape)))
    return Box(start, spec.local_shape(len(atoms)))


def common_boxes(first: Boxes, second: Boxes) -> Boxes:
    """The elements that are in both."""
    return {
        name: [box for a in boxes for b in second[name] if (box := a.common(b)).size]
        for name, boxes in first.items()
    }

"""The gradient buckets of megatron-core's DDP, and their optimizer shards. Pure.

Replicas at different TP degrees exchange gradients bucket by bucket, so all of them must group the
tensors in the same way. A bucket is therefore closed by the size of its tensors at the full TP
degree, and never by their local size.

With the distributed optimizer, each of the `OptimizerShard.count` replicas of an optimizer instance
holds an equal range of each bucket, which may begin and end within a row. `part_elements` computes
these ranges for any rank, including DDP's padding, and `ntp.uneven.sync.ddp` checks them against
the real buffers. Replicated tensors are small, so every rank holds all of their state.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from math import lcm
from typing import Final, NamedTuple

from everstep.ntp.layout.atoms import Axis, TensorSpec, Update
from everstep.ntp.layout.boxes import Box, boxes_of
from everstep.ntp.layout.geometry import ShardMap
from everstep.ntp.layout.model_metadata import EMBEDDING
from everstep.ntp.layout.optimizer_shards import OptimizerShard
from everstep.ntp.layout.ranges import Range

PARAMETER_ALIGNMENT: Final = 64
BUCKET_ALIGNMENT: Final = 128

Bucket = tuple[TensorSpec, ...]
"""The tensors of one gradient bucket, in model order. They are either all replicated or all
sharded, and all are updated in the same way (`update`)."""


Boxes = Mapping[str, Sequence[Box]]
"""Rectangular slices of global tensors, by tensor name. The slices of one tensor are disjoint."""


def plan_buckets(specs: Sequence[TensorSpec], tp_base: int, elements: int) -> list[Bucket]:
    """Group a pipeline stage's tensors into DDP buckets, each filled until it has `elements`.

    The embedding gets its own bucket. A tied embedding is therefore reduced to bitwise identical
    gradients on the first and the last stage, whatever other tensors those stages have.
    """
    kinds: defaultdict[tuple[bool, Update, bool], list[TensorSpec]] = defaultdict(list)
    for spec in specs:
        kinds[spec.axis is None, spec.update, spec.name == EMBEDDING].append(spec)
    buckets: list[Bucket] = []
    for same_kind in kinds.values():
        size = elements
        for blocks in reversed(parameters_of(same_kind)):
            if size >= elements:
                buckets.append(())
                size = 0
            buckets[-1] = (*blocks, *buckets[-1])
            size += sum(_size_at_full_degree(spec, tp_base) for spec in blocks)
    return buckets


def in_backward_order(buckets: Sequence[Bucket], specs: Sequence[TensorSpec]) -> list[Bucket]:
    """Return the DDP buckets in the order in which all ranks reduce them.

    `specs` must be in model order, because a bucket is ready once backward reaches its first
    tensor. Buckets without trained parameters never become ready during backward, so they come
    last, where they delay no other bucket.
    """
    position = {spec.name: number for number, spec in enumerate(specs)} | {EMBEDDING: -1}
    return sorted(
        buckets,
        key=lambda bucket: (bucket[0].update is not Update.GRADIENT, -position[bucket[0].name]),
    )


def parameters_of(specs: Sequence[TensorSpec]) -> list[tuple[TensorSpec, ...]]:
    """Group tensor specs by parameter. Only a fused parameter consists of several tensors."""
    return [tuple(blocks) for _, blocks in groupby(specs, lambda spec: spec.parameter)]


def _size_at_full_degree(spec: TensorSpec, tp_base: int) -> int:
    if spec.axis is None:
        return spec.atom_elements
    return spec.elements(spec.shape[spec.atom_dim]) // tp_base


def owned_atoms(spec: TensorSpec, shards: ShardMap, slot: int) -> tuple[Range, ...]:
    """Return the index ranges that TP rank `slot` owns along a tensor's sharded dimension.

    The ranges count sharding units, such as KV groups, and are in storage order. The result is ()
    for a replicated tensor.
    """
    return () if spec.axis is None else shards.owned(spec.axis, slot)


def bucket_ranges(bucket: Bucket, shards: ShardMap, slot: int) -> Mapping[str, range]:
    """Return the index range of each tensor in a TP rank's buffer for a bucket."""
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
    """Return which elements of each tensor in a DDP bucket belong to the optimizer shard `part`.

    The ranges index the TP rank's flattened local tensors.
    """
    places = bucket_ranges(bucket, shards, slot)
    size = max(span.stop for span in places.values())
    length = (size + -size % lcm(part.count, BUCKET_ALIGNMENT)) // part.count
    start, stop = part.number * length, (part.number + 1) * length
    return {
        name: range(len(place))[max(0, start - place.start) : max(0, stop - place.start)]
        for name, place in places.items()
    }


class LocalBox(NamedTuple):
    """A rectangular slice of a global tensor, and where the slice starts in a TP rank's shard."""

    box: Box
    local_start: tuple[int, ...]


def local_boxes(spec: TensorSpec, owned: Sequence[Range], elements: range) -> Iterator[LocalBox]:
    """Yield the rectangular slices (boxes) that make up `elements` of a flattened local tensor.

    The local tensor consists of the sharding units `owned`.
    """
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
    """Return, by tensor name, the slices of the global tensors in a TP rank's optimizer shard.

    Only the tensors in `buckets` are included. If `part` is None, the slices cover all that the
    rank holds of these tensors.
    """
    found = {}
    for bucket in buckets:
        cut = part if part is not None and bucket[0].axis is not None else OptimizerShard(0, 1)
        held = part_elements(bucket, shards, slot, cut)
        for spec in bucket:
            boxes = local_boxes(spec, owned_atoms(spec, shards, slot), held[spec.name])
            found[spec.name] = [local.box for local in boxes]
    return found


def atom_boxes(specs: Iterable[TensorSpec], atoms: Mapping[Axis | None, Sequence[Range]]) -> Boxes:
    """Return the slices of each unsharded tensor that hold the given KV groups, experts and so on.

    `atoms` maps each sharded axis of the model to the index ranges wanted along it. To get the
    tensors that are not sharded too, add None as a key. The result is keyed by tensor name.
    """
    runs: Mapping[Axis | None, Sequence[Range]] = {**atoms, None: [Range(0, 1)]}
    return {e.name: [atom_box(e, run) for run in runs[e.axis]] for e in specs if e.axis in atoms}


def atom_box(spec: TensorSpec, atoms: Range) -> Box:
    """Return the slice (box) of the global tensor that a range of sharding units (atoms) takes."""
    start = tuple(atoms.start * (dim == spec.atom_dim) for dim in range(len(spec.shape)))
    return Box(start, spec.local_shape(len(atoms)))


def common_boxes(first: Boxes, second: Boxes) -> Boxes:
    """Return the intersection of two sets of rectangular tensor slices (boxes)."""
    return {
        name: [box for a in boxes for b in second[name] if (box := a.common(b)).size]
        for name, boxes in first.items()
    }

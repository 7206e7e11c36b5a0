"""One TP slot's tensors as views into flat buffers.

The master parameters of a slot are stored in one flat tensor, and so is each optimizer moment. A
buffer begins with the tensor-parallel tensors in the order of their specs, and ends with the
replicated ones.

A full-precision model computes directly with the master parameters. Every parameter therefore
starts at a multiple of 16 bytes, because grouped and FP8 GEMMs reject other addresses, and cuBLAS
falls back to slower kernels. The padding is always zero, so it adds nothing to digests. It is never
sent or saved.

A `LocalShards` map may describe a shard of the distributed optimizer (`ntp.uneven.layout.buckets`).
It then covers only a range of the elements of each tensor-parallel tensor, and all replicated
tensors. `blocks` works for any map, but `tensor` works only for complete local tensors.

Frozen tensors have no moments, so the moment buffers use a map without them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from math import prod
from operator import mul
from typing import NamedTuple

import torch

from everstep.ntp.layout.atoms import TensorSpec
from everstep.ntp.layout.boxes import Box
from everstep.ntp.layout.geometry import ShardMap
from everstep.ntp.layout.optimizer_shards import OptimizerShard
from everstep.ntp.layout.ranges import Range
from everstep.ntp.uneven.layout.buckets import (
    Boxes,
    local_boxes,
    owned_atoms,
    part_elements,
    plan_buckets,
)

ALIGNMENT = 8
"""Parameters start at multiples of this many elements, which are 16 bytes in half precision."""


@dataclass(frozen=True, slots=True)
class BufferPlacement:
    """The location of one tensor in a flat buffer.

    `shape` is the shape of the TP rank's local tensor. The buffer holds the range `elements` of
    that flattened tensor, starting at `offset`.
    """

    spec: TensorSpec
    offset: int
    shape: tuple[int, ...]
    elements: range

    @property
    def stop(self) -> int:
        """The buffer index after the tensor's last element."""
        return self.offset + len(self.elements)


class StateBlock(NamedTuple):
    """A view of the `values` in one rectangular slice (`box`) of the global tensor `spec`."""

    spec: TensorSpec
    box: Box
    values: torch.Tensor


BlockOffset = tuple[TensorSpec, Box, list[int], int]
"""A rectangular slice of a global tensor, with its strides and its offset in a flat buffer."""


def block_offsets(placement: BufferPlacement, owned: Sequence[Range]) -> Iterator[BlockOffset]:
    """Yield where each of a rank's slices of a tensor lies in a flat buffer: strides and offset.

    `placement` locates the rank's whole shard in the buffer. `owned` has the ranges that the rank
    owns along the tensor's sharded dimension.
    """
    shape = placement.shape
    strides = [prod(shape[dim + 1 :]) for dim in range(len(shape))]
    origin = placement.offset - placement.elements.start
    for box, start in local_boxes(placement.spec, owned, placement.elements):
        yield placement.spec, box, strides, origin + sum(map(mul, start, strides))


def blocks_at(flat: torch.Tensor, places: Iterable[BlockOffset]) -> list[StateBlock]:
    """Return tensor views into the buffer `flat`, at the offsets and strides listed in `places`."""
    origin = int(flat.storage_offset())
    return [
        StateBlock(spec, box, flat.as_strided(box.shape, strides, origin + first))
        for spec, box, strides, first in places
    ]


def common_views(kinds: Sequence[Sequence[StateBlock]], theirs: Boxes) -> list[torch.Tensor]:
    """Return views of the tensor elements that this rank and another rank both hold.

    `theirs` has the other rank's slices, and both ranks get the views in the same order. `kinds`
    has this rank's slices of each buffer, such as the weights and the Adam moments, and the views
    are returned buffer by buffer. Every buffer must have the same slices as the first, except that
    it may omit all frozen tensors.
    """
    by_count = {len(blocks): blocks for blocks in kinds}
    places = {count: _common_offsets(blocks, theirs) for count, blocks in by_count.items()}
    return [
        blocks[number].values[slices] for blocks in kinds for number, slices in places[len(blocks)]
    ]


def _common_offsets(
    blocks: Sequence[StateBlock], theirs: Boxes
) -> list[tuple[int, tuple[slice, ...]]]:
    found = {
        (spec.name, shared.start): (number, shared.slices_in(box))
        for number, (spec, box, _) in enumerate(blocks)
        for other in theirs.get(spec.name, ())
        if (shared := box.common(other)).size
    }
    return [found[key] for key in sorted(found)]


class LocalShards:
    """The locations of a TP rank's shards of the model's tensors in its flat buffers.

    A buffer has ``total`` elements, or ``elements`` without padding. Its first ``sharded`` elements
    hold the tensor-parallel tensors, and the rest hold the replicated ones. If `part` is given, the
    buffers hold only that shard of the distributed optimizer, whose DDP buckets have the size
    `bucket_elements`.
    """

    def __init__(
        self,
        specs: Sequence[TensorSpec],
        shards: ShardMap,
        slot: int,
        part: OptimizerShard | None = None,
        bucket_elements: int = 1,
    ) -> None:
        self.slot = slot
        self.part = part
        self._shards, self._specs, self._bucket_elements = shards, specs, bucket_elements
        held: dict[str, range] = {}
        if part is not None:
            cut = [spec for spec in specs if spec.axis is not None]
            for bucket in plan_buckets(cut, shards.tp_base, bucket_elements):
                held |= part_elements(bucket, shards, slot, part)
        self.placements: list[BufferPlacement] = []
        offset = 0
        for spec in sorted(specs, key=lambda spec: spec.axis is None):
            shape = spec.local_shape(sum(map(len, self.atoms(spec))))
            # The blocks of one parameter must stay adjacent.
            if not self.placements or self.placements[-1].spec.parameter != spec.parameter:
                offset += -offset % ALIGNMENT
            elements = held.get(spec.name, range(prod(shape)))
            self.placements.append(BufferPlacement(spec, offset, shape, elements))
            offset += len(elements)
        self.total, self.elements = offset, sum(len(p.elements) for p in self.placements)
        self.sharded = max((p.stop for p in self.placements if p.spec.axis is not None), default=0)

    @property
    def kinds(self) -> tuple[LocalShards, ...]:
        """The layouts of three flat buffers: the master parameters and the two Adam moments."""
        moments = self._without_frozen or self
        return self, moments, moments

    @cached_property
    def _without_frozen(self) -> LocalShards | None:
        """The layout of a flat buffer that omits the frozen tensors, or None if none is frozen.

        Frozen tensors have their own DDP buckets, so omitting them does not change the optimizer
        shards of the other tensors.
        """
        specs = [spec for spec in self._specs if not spec.is_frozen]
        if len(specs) == len(self._specs):
            return None
        return LocalShards(specs, self._shards, self.slot, self.part, self._bucket_elements)

    def new_buffer(self, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        """Allocate a flat buffer with zeroed padding. The caller must write the tensors."""
        make = torch.empty if self.total == self.elements else torch.zeros
        return make(self.total, dtype=dtype, device=device)

    def atoms(self, spec: TensorSpec) -> tuple[Range, ...]:
        """Return the index ranges that this TP rank owns along a tensor's sharded dimension.

        The ranges count sharding units, such as KV groups, and are in storage order. The result is
        () for a replicated tensor.
        """
        return owned_atoms(spec, self._shards, self.slot)

    def blocks(self, flat: torch.Tensor) -> list[StateBlock]:
        """Split the buffer `flat` into views, each labeled with its slice of a global tensor."""
        return blocks_at(flat, self._offsets)

    @cached_property
    def _offsets(self) -> list[BlockOffset]:
        return [
            location for p in self.placements for location in block_offsets(p, self.atoms(p.spec))
        ]

    def tensor(self, flat: torch.Tensor, placement: BufferPlacement) -> torch.Tensor:
        """Return a view of this rank's shard of one tensor in the buffer `flat`.

        The view has a separate dimension for the units of sharding, such as KV groups.
        """
        return flat[placement.offset : placement.stop].view(placement.shape)

    def is_like(self, other: LocalShards) -> bool:
        """Return whether `other` stores the same tensor elements at the same buffer indexes."""
        specs = (placement.spec for placement in self.placements)
        return (self.part, self.placements) == (other.part, other.placements) and all(
            self.atoms(spec) == other.atoms(spec) for spec in specs
        )

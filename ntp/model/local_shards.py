"""One slot's tensors as views into flat buffers.

The master parameters of a slot live in one flat tensor, and so does each moment of the optimizer. A
buffer begins with the tensor-parallel tensors in the order of their specs and ends with the
replicated ones.

A model in full precision computes with the master parameters themselves. So every parameter starts
at a multiple of 16 bytes: grouped and FP8 GEMMs refuse other addresses, and cuBLAS falls back to
slower kernels. The padding is always zero, so it adds nothing to digests. It is never sent or
saved.

A map may describe a shard of the distributed optimizer (`ntp.layout.buckets`). It then has only a
run of the elements of each tensor-parallel tensor, and all of the replicated ones. `blocks` works
for any map, and `tensor` only for whole tensors.

Frozen tensors have no moments, so the buffers of the moments have a map without them.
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
from everstep.ntp.layout.buckets import Boxes, local_boxes, owned_atoms, part_elements, plan_buckets
from everstep.ntp.layout.geometry import ShardMap
from everstep.ntp.layout.guest_routes import Box
from everstep.ntp.layout.optimizer_shards import OptimizerShard
from everstep.ntp.layout.ranges import Range

ALIGNMENT = 8
"""Parameters start at multiples of this many elements, which are 16 bytes in half precision."""


@dataclass(frozen=True, slots=True)
class BufferPlacement:
    """Where one tensor lies in a flat buffer. `shape` is that of the slot's local tensor, of whose
    flattened elements the buffer has `elements`, from `offset` on."""

    spec: TensorSpec
    offset: int
    shape: tuple[int, ...]
    elements: range

    @property
    def stop(self) -> int:
        """The index after its last element."""
        return self.offset + len(self.elements)


class StateBlock(NamedTuple):
    """A view of the `values` of a `box` of the whole tensor, which has the shape of `spec`."""

    spec: TensorSpec
    box: Box
    values: torch.Tensor


BlockPlace = tuple[TensorSpec, Box, list[int], int]
"""A box of a whole tensor, with its strides and its offset in a flat buffer."""


def block_places(placement: BufferPlacement, owned: Sequence[Range]) -> Iterator[BlockPlace]:
    """Where a buffer has its part of a tensor, of which the slot owns the atoms `owned`."""
    shape = placement.shape
    strides = [prod(shape[dim + 1 :]) for dim in range(len(shape))]
    origin = placement.offset - placement.elements.start
    for box, start in local_boxes(placement.spec, owned, placement.elements):
        yield placement.spec, box, strides, origin + sum(map(mul, start, strides))


def blocks_at(flat: torch.Tensor, places: Iterable[BlockPlace]) -> list[StateBlock]:
    """Views of these places in `flat`."""
    origin = int(flat.storage_offset())
    return [
        StateBlock(spec, box, flat.as_strided(box.shape, strides, origin + first))
        for spec, box, strides, first in places
    ]


def common_views(kinds: Sequence[Sequence[StateBlock]], theirs: Boxes) -> list[torch.Tensor]:
    """Views of what some blocks share with another rank's boxes, in one order on both ranks.
    `kinds` have these blocks in several buffers, whose views follow each other. A kind has all
    blocks of the first, or only those that are not frozen."""
    by_count = {len(blocks): blocks for blocks in kinds}
    places = {count: _common_places(blocks, theirs) for count, blocks in by_count.items()}
    return [
        blocks[number].values[slices] for blocks in kinds for number, slices in places[len(blocks)]
    ]


def _common_places(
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
    """The map from atoms to places in one slot's flat buffers.

    A buffer has ``total`` elements, and ``elements`` without padding. Its first ``sharded``
    elements hold the tensor-parallel tensors, and the rest the replicated ones. `part` is the
    optimizer shard that the map describes, of buckets of `bucket_elements`, or None for the whole
    state.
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
        """The map of each kind of state: of the master parameters, and of the two moments."""
        moments = self._without_frozen or self
        return self, moments, moments

    @cached_property
    def _without_frozen(self) -> LocalShards | None:
        """Frozen tensors have buckets of their own, so the others' parts are the same here."""
        specs = [each for each in self._specs if not each.is_frozen]
        if len(specs) == len(self._specs):
            return None
        return LocalShards(specs, self._shards, self.slot, self.part, self._bucket_elements)

    def new_buffer(self, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        """A flat buffer whose padding is zero, and whose tensors are yet to be written."""
        make = torch.empty if self.total == self.elements else torch.zeros
        return make(self.total, dtype=dtype, device=device)

    def atoms(self, spec: TensorSpec) -> tuple[Range, ...]:
        """The atoms that the slot owns of a tensor, in local order; () for a replicated one."""
        return owned_atoms(spec, self._shards, self.slot)

    def blocks(self, flat: torch.Tensor) -> list[StateBlock]:
        """Views of all elements of `flat`, each once, with their places in the whole tensors."""
        return blocks_at(flat, self._places)

    @cached_property
    def _places(self) -> list[BlockPlace]:
        return [each for p in self.placements for each in block_places(p, self.atoms(p.spec))]

    def tensor(self, flat: torch.Tensor, placement: BufferPlacement) -> torch.Tensor:
        """View of one tensor in `flat`, in its split local shape."""
        return flat[placement.offset : placement.stop].view(placement.shape)

    def is_like(self, other: LocalShards) -> bool:
        """Whether another map of the same tensors has the same elements in the same places."""
        specs = (each.spec for each in self.placements)
        return (self.part, self.placements) == (other.part, other.placements) and all(
            self.atoms(spec) == other.atoms(spec) for spec in specs
        )

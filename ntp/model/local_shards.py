"""One slot's tensors as views into flat buffers.

All parameters of a slot live in one flat tensor, and so do its gradients and each moment of the
optimizer. A buffer begins with the tensor-parallel tensors in the order of their specs and ends
with the replicated ones. Two things follow. The optimizer and the weights' digest are a handful of
operations on long vectors instead of hundreds on short ones; and the home atoms of a slot that
adopted nothing are one contiguous slice, so its gradient all-reduce needs no packing.

Every parameter starts at a multiple of 16 bytes, because grouped and FP8 GEMMs refuse other
addresses and cuBLAS falls back to slower kernels. So a parameter whose size is not a multiple of
`ALIGNMENT`, as uneven shards of biases often are, is followed by padding. The padding is always
zero, and stays zero under Adam, so it adds nothing to norms and digests. It is never sent or saved:
messages and checkpoints are made of views, and a message that spans padding is packed.

``view`` is the only place that knows where atoms lie. It hands out a strided view of any atoms that
the slot owns in a tensor; resharding and gradient sync are written on it.

A map may be of a part of the state (`ntp.layout.parts`): it has only the atoms of that, besides the
replicated tensors, and no padding, as no GEMM reads it. Any range of atoms that the slot owns is
still one view, which has what the part has of it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from math import prod

import torch

from everstep.ntp.layout.atoms import Axis, TensorSpec
from everstep.ntp.layout.geometry import ShardMap
from everstep.ntp.layout.parts import Part, atoms_of_part
from everstep.ntp.layout.ranges import Range, common, intersect, merged

AtomRange = tuple[Axis | None, Range | None]
"""Atoms of an axis; ``(None, None)`` stands for all replicated tensors."""

REPLICATED: AtomRange = (None, None)

ALIGNMENT = 8
"""Parameters start at multiples of this many elements, which are 16 bytes in half precision."""


@dataclass(frozen=True, slots=True)
class Placement:
    """Where one tensor lies in a flat buffer: its spec, first element, and local (split) shape."""

    spec: TensorSpec
    offset: int
    shape: tuple[int, ...]

    @property
    def stop(self) -> int:
        """The index after its last element."""
        return self.offset + prod(self.shape)


class LocalShards:
    """The map from atoms to places in one slot's flat buffers.

    A buffer has ``total`` elements, padding included. Its first ``sharded`` elements hold the
    tensor-parallel tensors, and the rest the replicated ones. Among those, tensors whose gradients
    are partial sums come first, and token counters last, from element ``trained`` on. `part` is the
    optimizer shard that the map describes, or None for the whole state.
    """

    def __init__(
        self,
        specs: Sequence[TensorSpec],
        shards: ShardMap,
        slot: int,
        part: Part | None = None,
    ) -> None:
        self.slot = slot
        self.part = part
        self._shards = shards
        self._within = atoms_of_part(specs, shards.homes, part) if part is not None else {}
        self.placements: list[Placement] = []
        offset = 0
        for spec in sorted(
            specs,
            key=lambda spec: (spec.axis is None, not spec.partial_gradient, spec.counts_tokens),
        ):
            shape = spec.local_shape(sum(map(len, self.atoms(spec))))
            # The blocks of one parameter must stay adjacent.
            continues = self.placements and self.placements[-1].spec.parameter == spec.parameter
            if part is None and not continues:
                offset += -offset % ALIGNMENT
            self.placements.append(Placement(spec, offset, shape))
            offset += prod(shape)
        self.total = offset
        self.trained = next((p.offset for p in self.placements if p.spec.counts_tokens), offset)
        self.sharded = max((p.stop for p in self.placements if p.spec.axis is not None), default=0)

    def new_buffer(self, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        """A flat buffer whose padding is zero, and whose tensors are yet to be written."""
        is_dense = self.total == sum(prod(p.shape) for p in self.placements)
        return (torch.empty if is_dense else torch.zeros)(self.total, dtype=dtype, device=device)

    def atoms(self, spec: TensorSpec) -> tuple[Range, ...]:
        """The atoms of a tensor that are here, in local order; () for a replicated one."""
        if spec.axis is None:
            return ()
        owned = self._shards.owned(spec.axis, self.slot)
        if self.part is None:
            return owned
        within = self._within[spec.name]
        return tuple(atoms for piece in owned for atoms in merged(common([piece], within)))

    def home(self) -> tuple[AtomRange, ...]:
        """The home atoms of this slot, one range an axis."""
        return tuple((axis.axis, axis.home[self.slot]) for axis in self._shards.axes)

    def tensor(self, flat: torch.Tensor, placement: Placement) -> torch.Tensor:
        """View of one tensor in `flat`, in its split local shape."""
        return flat[placement.offset : placement.stop].view(placement.shape)

    def view(self, flat: torch.Tensor, placement: Placement, atoms: Range | None) -> torch.Tensor:
        """View of `atoms` in one tensor; of all of a replicated one, for None.

        `atoms` must lie inside one range that this slot owns.
        """
        view = self.tensor(flat, placement)
        axis = placement.spec.axis
        if axis is None or atoms is None:
            return view
        if self.part is None:
            start = self._shards.offset_of(axis, self.slot, atoms)
            return view.narrow(placement.spec.atom_dim, start, len(atoms))
        start = count = 0
        for piece in self.atoms(placement.spec):
            here = intersect(piece, atoms)
            if here is not None:
                start += 0 if count else here.start - piece.start
                count += len(here)
            elif not count:
                start += len(piece)
        return view.narrow(placement.spec.atom_dim, start if count else 0, count)

    def shape(self, placement: Placement, atoms: Range | None) -> tuple[int, ...]:
        """The shape of such a view."""
        spec = placement.spec
        if atoms is None or self.part is None:
            return spec.local_shape(len(atoms) if atoms is not None else 0)
        return spec.local_shape(sum(map(len, common([atoms], self._within[spec.name]))))

    def views(self, flat: torch.Tensor, atoms: AtomRange) -> list[torch.Tensor]:
        """One view per tensor that `atoms` touches, in spec order; see `view`."""
        axis, atom_range = atoms
        return [
            self.view(flat, placement, atom_range)
            for placement in self.placements
            if placement.spec.axis == axis
        ]

    def runs(self, axis: Axis | None) -> list[int]:
        """For each tensor of `axis`, in spec order: the equal contiguous runs of which `views` of a
        range consist, at least. Every slot has the same, whatever lies between its runs."""
        return [
            prod(placement.shape[: max(0, placement.spec.atom_dim)])
            for placement in self.placements
            if placement.spec.axis == axis
        ]

    def elements(self, ranges: Iterable[AtomRange]) -> int:
        """Elements of the views of `ranges`, together."""
        return sum(
            prod(self.shape(placement, atoms))
            for axis, atoms in ranges
            for placement in self.placements
            if placement.spec.axis == axis
        )

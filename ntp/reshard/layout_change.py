"""From a slot's buffers to those of its next layout, without a second copy of its state.

Theory of operation. A slot's present state must stay whole until all ranks have received what they
lack: if one more is lost before that, the present layout is the one to go on from. Yet the slot
receives only the atoms that it gains, into small buffers of their own. Once the next layout counts,
`LayoutChange.complete` lays out one kind of state after another: it fills a new buffer with what is
kept and what was gained, and frees both before it goes on to the next kind. A tensor is contiguous
in every layout, as the model's matrix multiplications need it, so what is kept is copied, once, in
the memory of the device.

Memory. The gradients have no place in a new layout, and the caller frees them first; the new buffer
of each kind then takes the place of what was freed before it. So a change needs no more memory than
the larger of the two layouts does, but for the staging buffers of `TransferLimits`: beside the
present state there are first the gained atoms, and then one buffer in the place of the gradients.

A process that held nothing of its next state receives that as a whole, in its final place.

To keep adopted atoms in buffers of their own would save the copy, and cost twice as many views in
each step of a reduced replica. A worker that goes to another place holds two states meanwhile.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from math import prod

import torch

from everstep.ntp.layout.atoms import Axis
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef
from everstep.ntp.model.local_shards import REPLICATED, AtomRange, LocalShards
from everstep.ntp.reshard.plan import ReshardPlan, kept_ranges
from everstep.ntp.reshard.run import FlatState, copy_ranges


class GainedAtoms:
    """The map from ranges of atoms to places in flat buffers that have one range after another.

    Each tensor of each range is contiguous. ``total``: elements in a buffer.
    """

    def __init__(self, shards: LocalShards, ranges: Iterable[AtomRange]) -> None:
        self._shards = shards
        self._starts: dict[AtomRange, int] = {}
        self.total = 0
        for atoms in ranges:
            self._starts[atoms] = self.total
            self.total += shards.elements([atoms])

    def new_buffer(self, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        """An uninitialized flat buffer."""
        return torch.empty(self.total, dtype=dtype, device=device)

    def views(self, flat: torch.Tensor, atoms: AtomRange) -> list[torch.Tensor]:
        """One view per tensor of `atoms`, one of the ranges; as `LocalShards.views`."""
        axis, atom_range = atoms
        start = self._starts[atoms]
        views = []
        for placement in self._shards.placements:
            if placement.spec.axis == axis:
                shape = self._shards.shape(placement, atom_range)
                stop = start + prod(shape)
                views.append(flat[start:stop].view(shape))
                start = stop
        return views

    def runs(self, axis: Axis | None) -> list[int]:
        """As `LocalShards.runs`."""
        return self._shards.runs(axis)


@dataclass(frozen=True, slots=True)
class LayoutChange:
    """The next state of a slot, as far as it must be `received`.

    `shards` is the map of the next state. Where the slot keeps nothing, what is received is that
    state. Otherwise it consists of the `gained` ranges, and the `kept` ones, which are still in the
    present state.
    """

    shards: LocalShards
    received: FlatState
    gained: tuple[AtomRange, ...] = ()
    kept: tuple[AtomRange, ...] = ()

    def complete(self, present: FlatState | None) -> Sequence[torch.Tensor]:
        """The buffers of the next state. Frees those of `present` (None: there is none)."""
        parts, received = self.received
        shards, buffers = present or (parts, ())
        if not self.kept:
            for old in buffers:
                free(old)
            return received
        completed = []
        for old, new in zip(buffers, received, strict=True):
            whole = self.shards.new_buffer(new.dtype, new.device)
            target = self.shards, [whole]
            copy_ranges((shards, [old]), target, self.kept)
            copy_ranges((parts, [new]), target, self.gained)
            free(old)
            free(new)
            completed.append(whole)
        return completed


def change_in_place(
    plan: ReshardPlan,
    source: ParallelLayout,
    target: ParallelLayout,
    slot: SlotRef,
    shards: LocalShards,
    present: Sequence[torch.Tensor],
) -> LayoutChange:
    """The change of a slot that keeps its process, which holds the buffers `present` for it."""
    gained = tuple((move.axis, move.atoms) for move in plan.moves if move.target == slot)
    places = GainedAtoms(shards, gained)
    buffers = [places.new_buffer(buffer.dtype, buffer.device) for buffer in present]
    kept = (*kept_ranges(source, target, slot), REPLICATED)
    return LayoutChange(shards, (places, buffers), gained, kept)


def free(buffer: torch.Tensor) -> None:
    """Give the memory of a buffer back at once, whoever still refers to it; nobody may read it.

    A model in a cycle of references would keep it until Python's collector runs.
    """
    buffer.untyped_storage().resize_(0)

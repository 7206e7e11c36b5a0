"""A change of layout, as moves of sharding units (atoms) between TP slots.

A move covers its atoms in *every* tensor of the axis, both parameters and optimizer state. It lies
inside one owned range at both ends, so it is one slice of each local tensor. A move whose axis is
None covers all replicated tensors.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise

from everstep.ntp.layout.atoms import AtomSizes, Axis
from everstep.ntp.layout.geometry import SlotRef
from everstep.ntp.layout.ranges import Range


@dataclass(frozen=True, slots=True)
class Move:
    """A transfer of the sharding units `atoms` of `axis` from the TP rank `source` to `target`.

    If axis and atoms are both None, the move covers all replicated tensors. Raises ValueError if
    only one of them is None.
    """

    axis: Axis | None
    atoms: Range | None
    source: SlotRef
    target: SlotRef

    def __post_init__(self) -> None:
        if (self.axis is None) != (self.atoms is None):
            raise ValueError(f"{self} has only one of axis and atoms. Give both or neither.")


def move_order(move: Move) -> tuple[int, int, str, int, int, int]:
    """Return the key that sorts shard transfers by target rank, axis, first unit and source rank.

    A target's replicated tensors come before its other transfers.
    """
    start = move.atoms.start if move.atoms else 0
    return (*move.target, move.axis or "", start, *move.source)


@dataclass(frozen=True, slots=True)
class ReshardPlan:
    """The shard transfers (moves) of a change of layout, sorted by `move_order`.

    Raises ValueError if the moves are in another order or one is repeated.
    """

    moves: tuple[Move, ...]

    def __post_init__(self) -> None:
        keys = map(move_order, self.moves)
        if any(first >= second for first, second in pairwise(keys)):
            raise ValueError("The moves of a reshard plan must be sorted and distinct.")

    def elements(self, sizes: AtomSizes) -> int:
        """Return the number of parameter elements that the plan moves, without optimizer state."""
        return sum(elements_in(move.axis, move.atoms, sizes) for move in self.moves)


def elements_in(axis: Axis | None, atoms: Range | None, sizes: AtomSizes) -> int:
    """Return the number of elements in a move's atoms."""
    return sizes.of(axis) * (len(atoms) if atoms else 1)

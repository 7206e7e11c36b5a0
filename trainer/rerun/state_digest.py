"""A digest of everything that a slot must not lose: parameters and moments, bit by bit.

It is the sum of the elements' bits as whole numbers, which wraps around at their width. So the
digests of a replica's slots add up to the same sum at any layout, a bit that flips always changes
it, and it takes less time than a copy. `trainer.step.weights_digest`, which outlives the run in
files, also knows the place of each element, and costs about twenty times as much.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

MODULUS = 1 << 64
WIDTHS = {8: torch.int64, 4: torch.int32, 2: torch.int16}
LIMBS = 4
"""Numbers below 2**16 into which a digest is cut to travel in a vote: sums of float64 are exact for
up to 2**37 of them."""


def state_digest(state: Iterable[Tensor], sharded: int) -> tuple[tuple[int, int], ...]:
    """For each flat tensor of `state`: the sum over the slot's own atoms, which are the first
    `sharded` elements, and that over replicated tensors."""
    parts = [part for each in state for part in (each[:sharded], each[sharded:])]
    sums = [total % MODULUS for total in torch.stack([*map(_sum, parts)]).tolist()]
    return tuple(zip(sums[::2], sums[1::2], strict=True))


def _sum(values: Tensor) -> Tensor:
    width = WIDTHS[values.itemsize]
    # In their own width, as a wider sum takes twenty times as long; its upper half is then filled,
    # so that what is a multiple of the width's range is one of 2**64 too.
    return values.view(width).sum(dtype=width).long() << (64 - 8 * width.itemsize)


def limbs(number: int) -> list[float]:
    """A number modulo 2**64 in parts that can be added as floats."""
    return [float(number >> 16 * place & 0xFFFF) for place in range(LIMBS)]


def joined(parts: Sequence[float]) -> int:
    """The sum, modulo 2**64, of the numbers of which `parts` are the sums of their limbs."""
    return sum(int(part) << 16 * place for place, part in enumerate(parts)) % MODULUS

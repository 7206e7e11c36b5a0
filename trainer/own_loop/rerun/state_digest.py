"""A fast bitwise digest of a TP slot's parameters and Adam moments.

The digest is the sum of the elements' bits as integers, which wraps around at their width. So the
digests of a replica's slots have the same sum at any layout, a flipped bit always changes the sum,
and computing it is faster than a copy. `trainer.own_loop.step.weights_digest`, which is stored in
files, also depends on the position of each element and costs about twenty times as much.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import NamedTuple

import torch
from torch import Tensor

MODULUS = 1 << 64
WIDTHS = {8: torch.int64, 4: torch.int32, 2: torch.int16}
LIMBS = 4
"""The number of 16-bit limbs into which a digest is split for the commit vote. A float64 sum of up
to 2**37 limbs is exact."""


class Compared(NamedTuple):
    """One kind of tensors to checksum, such as a rank's parameters or its gradients.

    `own` has the TP-sharded tensors, and `replicated` those that all TP ranks have in common.
    """

    own: Sequence[Tensor]
    replicated: Sequence[Tensor]

    @classmethod
    def of(cls, flat: Tensor, sharded: int) -> Compared:
        """Split a flat tensor whose first `sharded` elements belong to TP-sharded tensors."""
        return cls([flat[:sharded]], [flat[sharded:]])


def state_digest(kinds: Sequence[Compared]) -> tuple[tuple[int, int], ...]:
    """Checksum each set of tensors in `kinds`, such as a rank's parameters or its gradients.

    Each set gets two checksums: one of its TP-sharded tensors, and one of its replicated tensors.
    """
    parts = [part for kind in kinds for part in kind]
    found = iter(torch.stack([_sum(tensor.detach()) for part in parts for tensor in part]).tolist())
    sums = [sum(islice(found, len(part))) % MODULUS for part in parts]
    return tuple(zip(sums[::2], sums[1::2], strict=True))


def _sum(values: Tensor) -> Tensor:
    width = WIDTHS[values.itemsize]
    # Sum at the elements' own width, as a wider sum takes twenty times as long. The shift to the
    # upper bits makes the result wrap around at 2**64 exactly when it wraps at its own width.
    return values.view(width).sum(dtype=width).long() << (64 - 8 * width.itemsize)


def limbs(number: int) -> list[float]:
    """Split a 64-bit checksum into four 16-bit parts, which a float all-reduce sums exactly."""
    return [float(number >> 16 * index & 0xFFFF) for index in range(LIMBS)]


def joined(parts: Sequence[float]) -> int:
    """Rebuild a 64-bit checksum from its four 16-bit parts, which may be sums over ranks."""
    return sum(int(part) << 16 * index for index, part in enumerate(parts)) % MODULUS

"""Matrix products whose results are known: whether a device computes what it should.

Small whole numbers add up to whole numbers that every format has exactly, so the order of the sums
does not matter, and a single wrong bit shows. Random numbers also use the parts of the arithmetic
that whole ones do not; they are right within what rounding explains. The references are made once,
in float64 on the host.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass

import torch
from torch import Tensor

SHAPES = ((64, 64, 64), (128, 128, 128), (33, 129, 65), (256, 64, 192))
"""Rows, columns and what is summed over."""
LARGE = (4096, 4096, 256)
"""Occupies all multiprocessors of an accelerator, which the others do not."""
LARGEST_SUM = 256
"""Whole numbers up to here are exact in bfloat16."""

Multiply = Callable[[Tensor, Tensor], Tensor]


@dataclass(frozen=True, slots=True)
class Matmul:
    """Two matrices, and what they give; `tolerance` is absolute, and 0 for whole numbers."""

    left: Tensor
    right: Tensor
    expected: Tensor
    tolerance: float

    def wrong_element(self, multiply: Multiply) -> str | None:
        """Where the device is wrong, with the values; None: nowhere."""
        found = multiply(self.left, self.right)
        wrong = (found.double() - self.expected).abs() > self.tolerance
        # Also what is no number, which no comparison finds.
        wrong |= ~torch.isfinite(found)
        if not bool(wrong.any()):
            return None
        row, column = wrong.nonzero()[0].tolist()
        rows, inner, columns = *self.left.shape, self.right.shape[1]
        kind = str(self.left.dtype).removeprefix("torch.")
        is_value, must_be = (float(each[row, column]) for each in (found, self.expected))
        return (
            f"a product of {rows}x{inner} and {inner}x{columns} in {kind} has {is_value:g} in row "
            f"{row}, column {column}, instead of {must_be:g}"
        )


def known_products(dtype: torch.dtype, device: torch.device) -> Iterator[Matmul]:
    """Products of every shape in this format, with whole and with random numbers."""
    generator = torch.Generator().manual_seed(0)
    # What a sum is rounded by, if it is computed in float32 or better, and once more as a result.
    exact = min(torch.finfo(dtype).eps, torch.finfo(torch.float32).eps)
    for rows, columns, inner in SHAPES if device.type == "cpu" else (*SHAPES, LARGE):
        assert inner <= LARGEST_SUM
        sizes = (rows, inner), (inner, columns)
        whole = [torch.randint(-1, 2, size, generator=generator).double() for size in sizes]
        random = [
            torch.randn(size, generator=generator, dtype=torch.float64).to(dtype).double()
            for size in sizes
        ]
        # The terms are around 1, and so a sum is around the root of their number. Of millions of
        # sums, some are off by 36 such roundings in another order.
        bound = inner**0.5 * (4 * torch.finfo(dtype).eps + 128 * exact)
        for (left, right), tolerance in ((whole, 0.0), (random, bound)):
            expected = left @ right
            yield Matmul(
                left.to(device, dtype), right.to(device, dtype), expected.to(device), tolerance
            )

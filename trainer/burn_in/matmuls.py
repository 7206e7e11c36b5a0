"""Matmuls with known results, which show whether a device computes correctly.

Small integers add up to integers that every dtype represents exactly, so the order of summation
does not matter and a single wrong bit shows. Random numbers exercise the rest of the arithmetic,
and their results must be correct up to rounding. The expected results are computed once, in float64
on the host.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from math import ceil

import torch
from torch import Tensor

SHAPES = ((64, 64, 64), (128, 128, 128), (33, 129, 65), (256, 64, 192))
"""The rows, columns and inner dimension of each matmul."""
LARGE = (4096, 4096, 256)
"""A shape large enough to occupy all streaming multiprocessors of a GPU."""
DISTINCT = 1031
"""A larger product repeats its rows and columns after so many, which saves the host a second at
each start. It is a prime, so that neighboring tiles differ and a wrong address bit still shows."""
LARGEST_SUM = 256
"""The limit up to which integers are exact in bfloat16."""

Multiply = Callable[[Tensor, Tensor], Tensor]


@dataclass(frozen=True, slots=True)
class Matmul:
    """Two matrices and their expected product. `tolerance` is absolute, and 0 for integers."""

    left: Tensor
    right: Tensor
    expected: Tensor
    tolerance: float

    def wrong_element(self, multiply: Multiply) -> str | None:
        """Run the matmul and describe its first wrong element, or return None if all are right."""
        found = multiply(self.left, self.right)
        wrong = (found.double() - self.expected).abs() > self.tolerance
        # A comparison with NaN is always false, so NaNs need their own check.
        wrong |= ~torch.isfinite(found)
        if not bool(wrong.any()):
            return None
        row, column = wrong.nonzero()[0].tolist()
        rows, inner = self.left.shape
        columns = self.right.shape[1]
        kind = str(self.left.dtype).removeprefix("torch.")
        actual, expected = (float(matrix[row, column]) for matrix in (found, self.expected))
        return (
            f"a matmul of {rows}x{inner} and {inner}x{columns} in {kind} gave {actual:g} in row "
            f"{row}, column {column}, instead of {expected:g}"
        )


def known_matmuls(dtype: torch.dtype, device: torch.device) -> Iterator[Matmul]:
    """Yield matmuls of every shape in `dtype`, with integers and with random numbers."""
    generator = torch.Generator().manual_seed(0)
    # Sums are accumulated in float32 or better, and then rounded once more to `dtype`.
    exact = min(torch.finfo(dtype).eps, torch.finfo(torch.float32).eps)
    for rows, columns, inner in SHAPES if device.type == "cpu" else (*SHAPES, LARGE):
        assert inner <= LARGEST_SUM
        sizes = (min(rows, DISTINCT), inner), (inner, min(columns, DISTINCT))
        integers = [torch.randint(-1, 2, size, generator=generator).double() for size in sizes]
        random = [
            torch.randn(size, generator=generator, dtype=torch.float64).to(dtype).double()
            for size in sizes
        ]
        # Terms are about 1, so a sum is about the square root of their number. Among millions of
        # sums, another order of summation changes some by 36 such rounding errors.
        bound = inner**0.5 * (4 * torch.finfo(dtype).eps + 128 * exact)
        for (left, right), tolerance in ((integers, 0.0), (random, bound)):
            yield Matmul(
                _repeated(left.to(device, dtype), rows, inner),
                _repeated(right.to(device, dtype), inner, columns),
                _repeated((left @ right).to(device), rows, columns),
                tolerance,
            )


def _repeated(block: Tensor, rows: int, columns: int) -> Tensor:
    """Fill a matrix of the given size with copies of `block`."""
    copies = block.repeat(ceil(rows / block.shape[0]), ceil(columns / block.shape[1]))
    return copies[:rows, :columns].contiguous()

"""The bound on rounding, beyond which an element of a matrix product proves its GPU wrong.

An element is a sum of terms, and cuBLAS does not say in which order or precision it adds them. So
the bound covers the worst case of everything that cuBLAS and NVIDIA's tensor cores may do:

- Tensor cores truncate where they should round, and keep at least 23 bits of 16-bit operands' sums.
- A kernel may split the terms into consecutive pieces, round each piece's sum to the output's type,
  and add them up in that type.
- On Ada and Hopper, sums of FP8 terms keep only 13 bits. A split accumulator soon moves them into
  float32, but a fast one keeps them like that to the end.
"""

from __future__ import annotations

import math
from enum import Enum
from typing import Final, NamedTuple

import numpy
from numpy.typing import NDArray

_OF_PIECES: Final = 2.0**-7
"""Twice what rounding all pieces to bfloat16 can cost, as a share of the terms' summed sizes."""
_OF_FP8: Final = 2.0**-5 + 2.0**-7
"""The further share for FP8. The first part covers split accumulators, and the other terms' loss
beside a subnormal operand. The second is for operands that the check has rounded to bfloat16."""
_OF_WIDE_ADDITION: Final = 2.0**-22
_OF_FAST_ADDITION: Final = 2.0**-13 * 34 / 32
"""One instruction truncates 32 terms, the sum so far and its result."""
_SHORTEST_PIECE: Final = 64
_MOST_PIECES: Final = 64


class Accumulator(Enum):
    """How the tensor cores add up a product's terms."""

    WIDE = "wide"
    SPLIT_FP8 = "split"
    FAST_FP8 = "fast"


class Output(NamedTuple):
    """The type of a product's elements."""

    rounding: float
    """The largest relative error of one rounding."""
    underflow: float
    """An absolute error that covers underflows, also those of an operand or a scale."""
    overflow: float
    """The summed size of terms from which an overflow may be correct."""


OUTPUTS: Final = {
    "bfloat16": Output(2.0**-8, 2.0**-66, 2.0**120),
    "float16": Output(2.0**-11, 2.0**-24, 2.0**14),
    "float32": Output(2.0**-24, 2.0**-66, 2.0**120),
}


def excess(
    found: float, terms: NDArray[numpy.float64], accumulator: Accumulator, output: Output
) -> float:
    """Return the error of `found` over what rounding can explain. Above 1, that is a proof.

    `terms` are in the order of the inner dimension, after any value that the product is added to.
    """
    size = float(numpy.abs(terms).sum())
    if not size < output.overflow:  # This includes a NaN, for which the operands are to blame.
        return 0.0
    if not math.isfinite(found):
        return math.inf
    sums = terms.cumsum()
    # No run of consecutive terms has a larger sum. With mixed signs, it is far below `size`.
    reach = float(sums.max(initial=0.0) - sums.min(initial=0.0))
    # Zeros at the end, such as padding, add no error.
    count = int(numpy.flatnonzero(terms).max(initial=0)) + 1
    pieces = min(math.ceil(count / _SHORTEST_PIECE), _MOST_PIECES)

    allowed = size * (_OF_PIECES + count * _OF_WIDE_ADDITION)
    allowed += pieces * (reach * output.rounding + output.underflow)
    if accumulator is not Accumulator.WIDE:
        allowed += size * _OF_FP8
    if accumulator is Accumulator.FAST_FP8:
        # Each truncation is relative to the sum so far, which includes the earlier errors.
        allowed += reach * math.expm1(min(count * _OF_FAST_ADDITION, 100.0))
    return abs(found - float(sums[-1])) / allowed

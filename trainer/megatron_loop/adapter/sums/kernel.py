"""The Triton kernel that sums the chunks of any number of tensors in one launch.

Without Triton and its C compiler, the optimizer's state is not checked.
"""

from __future__ import annotations

from typing import Any, Final

import triton
import triton.language as tl
from torch import Tensor

WORDS: Final = {1: tl.int8, 2: tl.int16, 4: tl.int32}
BLOCK: Final = 2048


def launch(table: Tensor, sums: Tensor, itemsize: int, longest: int) -> None:
    """For each address and length in `table`, write a row of `sums` as `bit_sums` describes."""
    sum_chunks[(len(table),)](table, sums, WORDS[itemsize], longest, BLOCK, num_warps=8)


def _sum_chunks(table, sums, word: tl.constexpr, longest: tl.constexpr, block: tl.constexpr):  # type: ignore[no-untyped-def]
    row = 2 * tl.program_id(0)
    words = tl.load(table + row).to(tl.pointer_type(word))
    length = tl.load(table + row + 1)
    plain = tl.zeros([block], tl.int64)
    weighted = tl.zeros([block], tl.int64)
    for start in range(0, longest, block):
        places = (start + tl.arange(0, block)).to(tl.int64)
        values = tl.load(words + places, mask=places < length, other=0).to(tl.int64)
        plain += values
        weighted += values * (places * places)
    tl.store(sums + row, tl.sum(plain, 0))
    tl.store(sums + row + 1, tl.sum(weighted, 0))


sum_chunks: Any = triton.jit(_sum_chunks)

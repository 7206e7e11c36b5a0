"""The Triton kernel that sums the chunks of any number of tensors in one launch."""

from __future__ import annotations

from typing import Any, Final

import triton
import triton.language as tl
from torch import Tensor

WORDS: Final = {1: tl.uint8, 2: tl.uint16, 4: tl.uint32}
BLOCK: Final = 1024
"""The vectors that a program loads at once."""
WARPS: Final = 8


def launch(table: Tensor, sums: Tensor, itemsize: int) -> None:
    """For each address and length in `table`, write a row of `sums` as `bit_sums` describes."""
    sum_chunks[(len(table),)](table, sums, WORDS[itemsize], BLOCK, num_warps=WARPS)


def _sum_chunks(table, sums, word: tl.constexpr, block: tl.constexpr):  # type: ignore[no-untyped-def]
    """Only loads of 16 aligned bytes reach the speed of memory, and a shard may begin anywhere.

    So a chunk is read as such vectors, apart from the few words before and after them.
    """
    row = 2 * tl.program_id(0)
    address = tl.load(table + row)
    length = tl.load(table + row + 1).to(tl.int32)
    width: tl.constexpr = 128 // word.primitive_bitwidth
    lanes = tl.arange(0, width)
    head = tl.minimum((-address & 15).to(tl.int32) * width // 16, length)
    vectors = (length - head) // width
    aligned = tl.multiple_of(((address + 15) & -16).to(tl.pointer_type(word)), 16)
    plain = tl.zeros([block], tl.int64)
    weighted = tl.zeros([block], tl.int64)
    for start in range(0, vectors, block):
        numbers = (start + tl.arange(0, block))[:, None]
        offsets = numbers * width + lanes[None, :]
        values = tl.load(aligned + offsets, numbers < vectors, 0).to(tl.int64)
        # With two unsigned factors of 32 bits, each product takes one instruction.
        places = (head + offsets).to(tl.uint32)
        plain += tl.sum(values, 1)
        weighted += tl.sum(values * (places * places).to(tl.int64), 1)
    edges = tl.arange(0, 2 * width)
    edges = tl.where(edges < head, edges, edges + vectors * width).to(tl.int64)
    rest = tl.load(address.to(tl.pointer_type(word)) + edges, edges < length, 0).to(tl.int64)
    tl.store(sums + row, tl.sum(plain, 0) + tl.sum(rest, 0))
    tl.store(sums + row + 1, tl.sum(weighted, 0) + tl.sum(rest * edges * edges, 0))


sum_chunks: Any = triton.jit(_sum_chunks)

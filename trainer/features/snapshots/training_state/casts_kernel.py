"""The Triton kernel that compares any number of weights with their masters in one launch."""

from __future__ import annotations

from typing import Any, Final

import torch
import triton
import triton.language as tl
from torch import Tensor

HALVES: Final = {torch.bfloat16: tl.bfloat16, torch.float16: tl.float16}
BLOCK: Final = 4096
WARPS: Final = 8


def launch(table: Tensor, differs: Tensor, dtype: torch.dtype) -> None:
    """Set `differs` if a row of `table` does: the addresses of masters and casts, and a length."""
    compare[(len(table),)](table, differs, HALVES[dtype], BLOCK, num_warps=WARPS)


def _compare(table, differs, half: tl.constexpr, block: tl.constexpr):  # type: ignore[no-untyped-def]
    row = table + 3 * tl.program_id(0)
    masters = tl.load(row).to(tl.pointer_type(tl.float32))
    casts = tl.load(row + 1).to(tl.pointer_type(tl.int16))
    length = tl.load(row + 2).to(tl.int32)
    found = tl.zeros([block], tl.int32)
    for start in range(0, length, block):
        offsets = start + tl.arange(0, block)
        expected = tl.load(masters + offsets, offsets < length, 0.0).to(half)
        actual = tl.load(casts + offsets, offsets < length, 0)
        found |= (expected.to(tl.int16, bitcast=True) != actual).to(tl.int32)
    tl.store(differs, 1, tl.max(found, 0) != 0)


compare: Any = triton.jit(_compare)

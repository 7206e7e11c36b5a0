"""Finds the element of a product that looks worst, on the GPU and without waiting for it.

Nothing here decides, so it needs no threshold, and its own rounding can only hide an error. An
element is a float32 vector: the value that the kernel has found, and then the terms of its sum.
These are exact, since float32 has room for the product of two 16-bit numbers.
"""

from __future__ import annotations

import math
from random import Random
from typing import Final, NamedTuple

import torch
from torch import Tensor
from torch.linalg import vector_norm

from everstep.trainer.base.host_copies import current_stream
from everstep.trainer.features.numerics.products.kernels import Product
from everstep.trainer.features.numerics.products.operands import BLOCK

SUMS: Final = 64
"""The number of sums over a row's elements that are compared with the same sums of the operands."""
MOST_COLUMNS: Final = 1 << 15
COPY_BYTES: Final = 64 << 20
"""The limit on each copy: of an FP8 operand in bfloat16, and of an output that is added to."""


class Tile(NamedTuple):
    """The part of a product that is checked, and what the kernel adds to it."""

    product: Product
    rows: slice
    columns: slice
    added: Tensor | None


def tile_shape(rows: int, columns: int, inner: int, *, is_fp8: bool, kept: int) -> tuple[int, int]:
    """Return the largest tile that fits. Of each element, `kept` bytes must outlast the kernel."""
    columns = min(columns, MOST_COLUMNS)
    if is_fp8:
        most = max(BLOCK, COPY_BYTES // (2 * inner) // BLOCK * BLOCK)
        rows, columns = min(rows, most), min(columns, most)
    if kept:
        rows = min(rows, max(1, COPY_BYTES // (kept * columns)))
    return rows, columns


def choose_tile(product: Product, among: int, chance: Random) -> Tile:
    """Choose a tile before the kernel runs, which computes `among` checked products at once."""
    whole = product.left.data.shape[0], product.right.data.shape[0]
    before = product.out if product.accumulates else None
    shape = tile_shape(
        *whole,
        product.left.data.shape[1],
        is_fp8=product.left.scales is not None,
        kept=0 if before is None else among * before.itemsize,
    )
    starts = (chance.randrange(0, *each) for each in zip(whole, shape, strict=True))
    rows, columns = (slice(it, it + size) for it, size in zip(starts, shape, strict=True))
    if before is not None:
        return Tile(product, rows, columns, before[rows, columns].clone())
    return Tile(
        product, rows, columns, None if product.bias is None else product.bias[None, columns]
    )


class Signs:
    """Sums up rows with a matrix that adds each column to one of the sums, or subtracts it."""

    def __init__(self) -> None:
        self._matrices: dict[tuple[torch.cuda.Stream, torch.dtype], Tensor] = {}

    def sums_of(self, matrix: Tensor) -> Tensor:
        """Return `SUMS` sums for each row."""
        key, columns = (current_stream(), matrix.dtype), matrix.shape[1]
        if (known := self._matrices.get(key)) is None or known.shape[0] < columns:
            index = torch.arange(columns, device=matrix.device)[:, None]
            signs = 1 - 2 * (index * 2654435761 >> 15 & 1)
            is_in_sum = index % SUMS == torch.arange(SUMS, device=matrix.device)
            known = self._matrices[key] = is_in_sum * signs.to(matrix.dtype)
        return matrix.mm(known[:columns])


def worst_element(tile: Tile, out: Tensor, signs: Signs) -> Tensor:
    """Return the worst element of the worst row, once the kernel has filled the matrix `out`."""
    left, right = tile.product.left.values(tile.rows), tile.product.right.values(tile.columns).T
    found, added = out[tile.rows, tile.columns], tile.added

    sums = left.mm(signs.sums_of(right))
    if added is not None:
        sums = sums + signs.sums_of(added)
    ratios = _ratios(signs.sums_of(found) - sums, vector_norm(sums, math.inf, 1))
    row = ratios.argmax(0, keepdim=True)

    factors, found = left.index_select(0, row), found.index_select(0, row)
    errors = found - factors.mm(right)
    if added is not None:
        added = added if len(added) == 1 else added.index_select(0, row)
        errors -= added
    column = errors.abs_().argmax(1)
    ends = [it.index_select(1, column).float() for it in (found, added) if it is not None]
    return torch.cat([*ends, factors.float() * right.index_select(1, column).T], 1)[0]


def worst_of(elements: list[Tensor], count: int) -> list[Tensor]:
    """Return the `count` elements that look worst, with zeros for padding."""
    if len(elements) <= count:
        return elements
    matrix = torch.nn.utils.rnn.pad_sequence(elements, batch_first=True)
    terms = matrix[:, 1:]
    ratios = _ratios(matrix[:, :1] - terms.sum(1, keepdim=True), vector_norm(terms, 1, 1))
    return [*matrix.index_select(0, ratios.topk(count).indices)]


def _ratios(errors: Tensor, sizes: Tensor) -> Tensor:
    """Return each row's relative error. A NaN counts only if the operands' `sizes` are finite."""
    ratios: Tensor = vector_norm(errors, math.inf, 1).nan_to_num_(math.inf, math.inf) / sizes
    return ratios.nan_to_num_(0.0)

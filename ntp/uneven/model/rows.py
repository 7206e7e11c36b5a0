"""Deterministic gather and scatter-add of rows that may occur more than once.

On a GPU, `index_add` has no fixed order if a row occurs twice. Rows are therefore given in *runs*
without duplicates, and are added run by run.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor


def take_rows(matrix: Tensor, rows: Tensor, runs: list[int]) -> Tensor:
    """Return ``matrix[rows]``, with a backward pass that is deterministic even if rows repeat.

    `runs` has the lengths of consecutive segments of `rows`. No row may repeat within a segment.
    """
    taken: Tensor = _TakeRows.apply(matrix, rows, runs)  # type: ignore[no-untyped-call]
    return taken


def add_rows(total: Tensor, rows: Tensor, values: Tensor, runs: list[int]) -> Tensor:
    """Add `values` to `rows` of `total` in place and deterministically, and return `total`.

    The rows are added in segments without duplicates, whose lengths are `runs`.
    """
    for row, run_values in zip(rows.split(runs), values.split(runs), strict=True):
        total.index_add_(0, row, run_values)
    return total


class _TakeRows(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, matrix: Tensor, rows: Tensor, runs: list[int]) -> Tensor:
        ctx.save_for_backward(rows)
        ctx.runs, ctx.size = runs, matrix.shape
        return matrix.index_select(0, rows)

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, None, None]:
        (rows,), (gradient,) = ctx.saved_tensors, grad_outputs
        return add_rows(gradient.new_zeros(ctx.size), rows, gradient, ctx.runs), None, None

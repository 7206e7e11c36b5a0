"""Sorting tokens by expert and back (--moe-permute-fusion), in place of the Triton launchers.

A row map has a row for each token. Its first columns say, for each expert, which row of the sorted
tensor holds that token, or -1. The other columns only give it the shape that callers declare.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn import functional

from everstep.trainer.tools.emulator.engine.kernel import kernel, refuse_quantization, wide
from everstep.trainer.tools.emulator.engine.packed import locate


@kernel
def make_row_id_map(routing_map: Tensor, tokens: int, experts: int) -> Tensor:
    is_routed = routing_map.bool()
    rows = is_routed.T.flatten().cumsum(0).view(experts, tokens).T
    return functional.pad(rows * is_routed - 1, (0, experts + 1)).int().contiguous()


@kernel
def permute_with_mask_map(
    x: Tensor,
    row_map: Tensor,
    probs: Tensor | None,
    scale: Tensor | None,
    padding: Tensor | None,
    _tokens: object,
    experts: int,
    sorted_rows: int,
    _hidden_size: object,
    _scale_size: object,
) -> tuple[Tensor, None, Tensor | None]:
    refuse_quantization(scale)
    rows = _rows(row_map, experts, padding, sorted_rows)
    sorted_probs = None if probs is None else _scatter(probs, rows, sorted_rows)
    return _scatter(x[:, None].expand(-1, experts, -1), rows, sorted_rows), None, sorted_probs


@kernel
def unpermute_with_mask_map(
    x: Tensor,
    row_map: Tensor,
    merging_probs: Tensor | None,
    sorted_probs: Tensor | None,
    padding: Tensor | None,
    _tokens: object,
    experts: int,
    _hidden_size: object,
) -> tuple[Tensor, Tensor | None]:
    rows = _rows(row_map, experts, padding, len(x))
    copies = wide(_gather(x, rows))
    if merging_probs is not None:
        copies = copies * merging_probs[..., None]
    return copies.sum(1).to(x.dtype), None if sorted_probs is None else _gather(sorted_probs, rows)


@kernel
def unpermute_with_mask_map_bwd_with_merging_probs(
    dy: Tensor,
    row_map: Tensor,
    x: Tensor,
    merging_probs: Tensor,
    padding: Tensor | None,
    _tokens: object,
    experts: int,
    sorted_rows: int,
    _hidden_size: object,
) -> tuple[Tensor, Tensor]:
    rows = _rows(row_map, experts, padding, sorted_rows)
    spread = wide(dy)[:, None]
    dx = _scatter(spread * merging_probs[..., None], rows, sorted_rows)
    return dx.to(dy.dtype), (spread * _gather(x, rows)).sum(2).to(merging_probs.dtype)


@kernel
def make_chunk_sort_map(sizes: Tensor, order: Tensor, tokens: int, _chunks: object) -> Tensor:
    """The row that each row moves to when the chunks are put in `order`."""
    chunk, position = locate(functional.pad(sizes.cumsum(0), (1, 0)), tokens)
    new_starts = sizes[order].cumsum(0) - sizes[order]
    moved = new_starts[order.argsort()][chunk] + position
    is_padding = position >= sizes[chunk]
    return torch.where(is_padding, torch.arange(tokens, device=sizes.device), moved).int()


@kernel
def sort_chunks_by_map(
    x: Tensor,
    row_map: Tensor,
    probs: Tensor | None,
    _tokens: object,
    _hidden_size: object,
    is_forward: bool,
) -> tuple[Tensor, Tensor | None]:
    source = row_map.argsort() if is_forward else row_map
    return x[source], None if probs is None else probs[source]


def _rows(row_map: Tensor, experts: int, padding: Tensor | None, sorted_rows: int) -> Tensor:
    """A token that an expert does not get points at a spare row after the sorted ones."""
    rows = row_map[:, :experts].long()
    padded = rows if padding is None else rows + padding
    return padded.masked_fill((rows < 0) | (padded > sorted_rows), sorted_rows)


def _scatter(values: Tensor, rows: Tensor, sorted_rows: int) -> Tensor:
    result = values.new_zeros(sorted_rows + 1, *values.shape[2:])
    return result.index_copy_(0, rows.flatten(), values.flatten(0, 1))[:-1].clone()


def _gather(values: Tensor, rows: Tensor) -> Tensor:
    return torch.cat([values, values.new_zeros(1, *values.shape[1:])])[rows]

"""Sorting tokens by expert and back (--moe-permute-fusion), in place of the Triton launchers.

A row map has a row for each token. Its first columns say, for each expert, which row of the sorted
tensor holds that token, or -1. The other columns only give it the shape that callers declare.
"""

import torch
from torch.nn import functional

from tests.emulator.engine.kernel import kernel, refuse_quantization, wide
from tests.emulator.engine.packed import locate


@kernel
def make_row_id_map(routing_map, tokens, experts):
    is_routed = routing_map.bool()
    rows = is_routed.T.flatten().cumsum(0).view(experts, tokens).T
    return functional.pad(rows * is_routed - 1, (0, experts + 1)).int().contiguous()


@kernel
def permute_with_mask_map(
    x, row_map, probs, scale, padding, _tokens, experts, sorted_rows, _hidden_size, _scale_size
):
    refuse_quantization(scale)
    rows = _rows(row_map, experts, padding, sorted_rows)
    sorted_probs = None if probs is None else _scatter(probs, rows, sorted_rows)
    return _scatter(x[:, None].expand(-1, experts, -1), rows, sorted_rows), None, sorted_probs


@kernel
def unpermute_with_mask_map(
    x, row_map, merging_probs, sorted_probs, padding, _tokens, experts, _hidden_size
):
    rows = _rows(row_map, experts, padding, len(x))
    copies = wide(_gather(x, rows))
    if merging_probs is not None:
        copies = copies * merging_probs[..., None]
    return copies.sum(1).to(x.dtype), None if sorted_probs is None else _gather(sorted_probs, rows)


@kernel
def unpermute_with_mask_map_bwd_with_merging_probs(
    dy, row_map, x, merging_probs, padding, _tokens, experts, sorted_rows, _hidden_size
):
    rows, spread = _rows(row_map, experts, padding, sorted_rows), wide(dy)[:, None]
    dx = _scatter(spread * merging_probs[..., None], rows, sorted_rows)
    return dx.to(dy.dtype), (spread * _gather(x, rows)).sum(2).to(merging_probs.dtype)


@kernel
def make_chunk_sort_map(sizes, order, tokens, _chunks):
    """The row that each row moves to when the chunks are put in `order`."""
    chunk, position = locate(functional.pad(sizes.cumsum(0), (1, 0)), tokens)
    new_starts = sizes[order].cumsum(0) - sizes[order]
    moved = new_starts[order.argsort()][chunk] + position
    is_padding = position >= sizes[chunk]
    return torch.where(is_padding, torch.arange(tokens, device=sizes.device), moved).int()


@kernel
def sort_chunks_by_map(x, row_map, probs, _tokens, _hidden_size, is_forward):
    source = row_map.argsort() if is_forward else row_map
    return x[source], None if probs is None else probs[source]


def _rows(row_map, experts, padding, sorted_rows):
    """A token that an expert does not get points at a spare row after the sorted ones."""
    rows = row_map[:, :experts].long()
    padded = rows if padding is None else rows + padding
    return padded.masked_fill((rows < 0) | (padded > sorted_rows), sorted_rows)


def _scatter(values, rows, sorted_rows):
    result = values.new_zeros(sorted_rows + 1, *values.shape[2:])
    return result.index_copy_(0, rows.flatten(), values.flatten(0, 1))[:-1].clone()


def _gather(values, rows):
    return torch.cat([values, values.new_zeros(1, *values.shape[1:])])[rows]

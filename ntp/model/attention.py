"""The core of causal attention, without its matrix of scores.

megatron-core's own core keeps ``heads x sequence x sequence`` scores for the backward pass. torch's
`scaled_dot_product_attention` computes them block by block, and again in backward (Dao et al. 2022,
FlashAttention): on CPUs in each precision, on GPUs in all but float64.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as functional
from torch import Tensor, nn


class CausalAttention(nn.Module):
    """Takes the place of megatron-core's DotProductAttention, and its arguments."""

    def __init__(self, softmax_scale: float | None = None, **_unused: Any) -> None:
        super().__init__()
        self._scale = softmax_scale

    def forward(
        self, query: Tensor, key: Tensor, value: Tensor, _mask: None, **_unused: Any
    ) -> Tensor:
        """From ``[sequence, batch, heads or groups, channels]`` to ``[sequence, batch, heads *
        channels]``."""
        readers = query.shape[2] // key.shape[2]
        if readers > 1 and query.is_cuda and query.dtype is not torch.bfloat16:
            # Only the kernels of cards with bfloat16 know groups; torch would keep the scores.
            key, value = (each.repeat_interleave(readers, dim=2) for each in (key, value))
        query, key, value = (each.permute(1, 2, 0, 3) for each in (query, key, value))
        context = functional.scaled_dot_product_attention(
            query,
            key,
            value,
            is_causal=True,
            scale=self._scale,
            enable_gqa=key.shape != query.shape,
        )
        return context.permute(2, 0, 1, 3).flatten(2).contiguous()

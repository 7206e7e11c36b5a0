"""Rotary position embeddings."""

from __future__ import annotations

from enum import IntEnum

import torch
from torch import Tensor

from everstep.trainer.tools.emulator.engine.enums import NVTE_QKV_Format
from everstep.trainer.tools.emulator.engine.kernel import kernel, wide
from everstep.trainer.tools.emulator.engine.packed import global_position, locate


@kernel
def fused_rope_forward(
    x: Tensor,
    table: Tensor,
    starts: Tensor | None,
    qkv_format: IntEnum,
    interleaved: bool,
    offsets: Tensor,
    cp_size: int,
    cp_rank: int,
) -> Tensor:
    angles = _angles(x, table, starts, qkv_format, offsets, cp_size, cp_rank)
    rotary = wide(x[..., : angles.shape[-1]])
    return _replace(x, rotary * angles.cos() + _quarter_turn(rotary, interleaved) * angles.sin())


@kernel
def fused_rope_backward(
    dy: Tensor,
    table: Tensor,
    starts: Tensor | None,
    qkv_format: IntEnum,
    interleaved: bool,
    offsets: Tensor,
    cp_size: int,
    cp_rank: int,
) -> Tensor:
    angles = _angles(dy, table, starts, qkv_format, offsets, cp_size, cp_rank)
    rotary = wide(dy[..., : angles.shape[-1]])
    return _replace(dy, rotary * angles.cos() - _quarter_turn(rotary * angles.sin(), interleaved))


def _angles(
    x: Tensor,
    table: Tensor,
    starts: Tensor | None,
    qkv_format: IntEnum,
    offsets: Tensor,
    cp_size: int,
    cp_rank: int,
) -> Tensor:
    """The row of `table` for each token of `x`, with a dimension of 1 for the heads."""
    if qkv_format == NVTE_QKV_Format.NVTE_THD:
        local = offsets // cp_size
        sequence, position = locate(local, len(x))
        length = local.diff()[sequence]
        position = global_position(position, length, cp_size, cp_rank) * (position < length)
        if starts is not None:
            position = position + starts[sequence]
    else:
        batch_first = qkv_format == NVTE_QKV_Format.NVTE_BSHD
        tokens = x.shape[1 if batch_first else 0]
        position = torch.arange(tokens, device=x.device)[:, None]
        position = global_position(position, tokens, cp_size, cp_rank)
        if starts is not None:
            position = position + starts
        if batch_first:
            position = position.T
    return table.flatten(1)[position].unsqueeze(-2)


def _quarter_turn(x: Tensor, interleaved: bool) -> Tensor:
    """Turn (a, b) into (-b, a). A pair is two neighbours, or one feature from each half."""
    dim = -1 if interleaved else -2
    a, b = x.unflatten(-1, (-1, 2) if interleaved else (2, -1)).unbind(dim)
    return torch.stack([-b, a], dim).flatten(-2)


def _replace(x: Tensor, rotated: Tensor) -> Tensor:
    return torch.cat([rotated.to(x.dtype), x[..., rotated.shape[-1] :]], -1).contiguous()

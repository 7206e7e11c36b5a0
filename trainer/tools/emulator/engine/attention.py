"""cuDNN's fused attention.

The backward pass works from the output and the log-sum-exp of the scores that it is given, and not
from a softmax of its own. Context parallelism relies on that: it passes the statistics of the whole
sequence with one block of keys at a time.

Inside, tensors are [batch, head, token, feature]. Packed sequences are a batch of one, with a mask
that keeps the sequences apart.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from enum import IntEnum
from typing import Any

import torch
from torch import Tensor

from everstep.trainer.tools.emulator.engine.enums import (
    NVTE_Bias_Type,
    NVTE_Fused_Attn_Backend,
    NVTE_Softmax_Type,
)
from everstep.trainer.tools.emulator.engine.kernel import kernel, refuse_quantization, wide
from everstep.trainer.tools.emulator.engine.packed import locate

_BIASES = NVTE_Bias_Type.NVTE_NO_BIAS, NVTE_Bias_Type.NVTE_POST_SCALE_BIAS


@kernel
def get_fused_attn_backend(asked: Any) -> tuple[NVTE_Fused_Attn_Backend, str]:
    """Where this declines, Transformer Engine falls back on its unfused attention if it can."""
    if asked.head_dim_qk % 8 or asked.head_dim_v % 8:
        reason = "cuDNN needs a head dimension that is a multiple of 8."
    elif asked.bias_type not in _BIASES or not _format(asked.qkv_layout):
        reason = f"The emulator has no {asked.bias_type.name} with {asked.qkv_layout.name}."
    else:
        return NVTE_Fused_Attn_Backend.NVTE_F16_arbitrary_seqlen, ""
    return NVTE_Fused_Attn_Backend.NVTE_No_Backend, reason


@kernel
def fused_attn_fwd(
    _max_length_q: object,
    _max_length_kv: object,
    is_training: bool,
    scale: float,
    dropout: float,
    _zero_fill: object,
    layout: IntEnum,
    _out_format: object,
    _scale_format: object,
    bias_type: IntEnum,
    mask_type: IntEnum,
    softmax_type: IntEnum,
    window: tuple[int, int],
    bottom_right: bool,
    offsets_q: Tensor,
    offsets_kv: Tensor,
    q: Tensor,
    k: Tensor,
    v: Tensor,
    dtype: torch.dtype,
    padded_q: Tensor | None,
    padded_kv: Tensor | None,
    _pages_k: object,
    _pages_v: object,
    score_quantizer: Any,
    out_quantizer: Any,
    bias: Tensor | None,
    sink: Tensor | None,
    generator: torch.Generator | None,
    _draws_per_thread: object,
    return_max_logit: bool,
    _cuda_graph: object,
) -> list[Tensor]:
    """Return the output, and then what the backward pass needs."""
    refuse_quantization(score_quantizer, out_quantizer)
    queries = _Tokens(q, layout, mask_type, offsets_q, padded_q)
    keys = _Tokens(k, layout, mask_type, offsets_kv, padded_kv)
    bias = bias if _has_bias(bias_type) else None
    sink = sink if _has_sink(softmax_type) else None
    heads = q.shape[-2]
    q = queries.read(q, heads)
    k = keys.read(k, heads)
    v = keys.read(v, heads)

    visible = _visible(queries, keys, mask_type, window, bottom_right)
    scores = _scores(q, k, scale, bias).masked_fill(~visible, -torch.inf)
    lse = scores.logsumexp(-1, keepdim=True)
    if sink is not None:
        lse = torch.logaddexp(lse, sink.view(1, -1, 1, 1))
    lse = lse.masked_fill(~queries.is_real, 0)
    weights = (scores - lse).exp().masked_fill(~visible, 0)

    # As on a GPU, the generator advances even without dropout.
    seed = torch.randint(2**62, (2,), device=q.device, generator=generator)
    if is_training and dropout:
        weights *= _dropout_factors(weights, dropout, seed)

    statistics = [lse, scores.amax(-1, keepdim=True)] if return_max_logit else [lse]
    return [
        queries.write(weights @ v, dtype),
        *map(queries.write_statistics, statistics),
        seed,
        *(each for each in (bias, sink) if each is not None),
    ]


@kernel
def fused_attn_bwd(
    _max_length_q: object,
    _max_length_kv: object,
    scale: float,
    dropout: float,
    _zero_fill: object,
    layout: IntEnum,
    _out_format: object,
    _dout_format: object,
    _grad_layout: object,
    _scale_format: object,
    _dout_scale_format: object,
    bias_type: IntEnum,
    mask_type: IntEnum,
    softmax_type: IntEnum,
    window: tuple[int, int],
    bottom_right: bool,
    _deterministic: object,
    offsets_q: Tensor,
    offsets_kv: Tensor,
    q: Tensor,
    k: Tensor,
    v: Tensor,
    out: Tensor,
    dout: Tensor,
    dtype: torch.dtype,
    saved: Sequence[Tensor],
    padded_q: Tensor | None,
    padded_kv: Tensor | None,
    score_quantizer: Any,
    dscore_quantizer: Any,
    grad_quantizer: Any,
    _cuda_graph: object,
) -> list[Tensor | None]:
    """Return the gradients of the queries, keys, values, bias and attention sink."""
    refuse_quantization(score_quantizer, dscore_quantizer, grad_quantizer)
    queries = _Tokens(q, layout, mask_type, offsets_q, padded_q)
    keys = _Tokens(k, layout, mask_type, offsets_kv, padded_kv)
    lse = queries.read_statistics(saved[0])
    seed = saved[1]
    bias = saved[2] if _has_bias(bias_type) else None
    heads = q.shape[-2]
    groups = k.shape[-2]
    out, dout = (queries.read(each.reshape(*q.shape[:-1], -1), heads) for each in (out, dout))
    q = queries.read(q, heads)
    k = keys.read(k, heads)
    v = keys.read(v, heads)

    visible = _visible(queries, keys, mask_type, window, bottom_right)
    weights = (_scores(q, k, scale, bias) - lse).exp().masked_fill(~visible, 0)
    kept = _dropout_factors(weights, dropout, seed) if dropout else 1
    mean_dweight = (dout * out).sum(-1, keepdim=True)
    dscores = weights * (dout @ v.mT * kept - mean_dweight)

    dbias = dsink = None
    if bias is not None:
        dbias = dscores.sum_to_size(bias.shape).to(bias.dtype)
    if _has_sink(softmax_type):
        sink = saved[-1]
        sink_weight = (sink.view(1, -1, 1, 1) - lse).exp().masked_fill(~queries.is_real, 0)
        dsink = -(sink_weight * mean_dweight).sum((0, 2, 3)).view_as(sink)
    dk = dscores.mT @ q * scale
    dv = (weights * kept).mT @ dout
    return [
        queries.write(dscores @ k * scale, dtype),
        *(keys.write(each.unflatten(1, (groups, -1)).sum(2), dtype) for each in (dk, dv)),
        dbias,
        dsink,
    ]


class _Tokens:
    """The queries or the keys: each one's sequence, its position there, and whether it is padding.

    These are [batch or 1, 1, token or 1, 1], to broadcast against the tensors inside.
    """

    def __init__(
        self,
        tensor: Tensor,
        layout: IntEnum,
        mask_type: IntEnum,
        offsets: Tensor,
        padded_offsets: Tensor | None,
    ) -> None:
        self._format = _format(layout)
        if self._format == "thd":
            starts = offsets if padded_offsets is None else padded_offsets
            sequence, position = locate(starts, len(tensor))
            length = offsets.diff()[sequence].view(1, 1, -1, 1)
        else:
            count = tensor.shape[self._format.index("s")]
            position = torch.arange(count, device=tensor.device)
            sequence = torch.zeros_like(position)
            length = position.new_full((1, 1, 1, 1), count)
            if "PADDING" in mask_type.name:
                length = offsets.diff().view(-1, 1, 1, 1)
        self.sequence = sequence.view(1, 1, -1, 1)
        self.position = position.view(1, 1, -1, 1)
        self.length = length
        self.is_real = (self.position >= 0) & (self.position < length)

    def read(self, tensor: Tensor, heads: int) -> Tensor:
        """Padding may be uninitialized memory, so it becomes zero. Shared heads are repeated."""
        if self._format == "thd":
            tensor = tensor[None]
        elif self._format == "sbhd":
            tensor = tensor.transpose(0, 1)
        tensor = wide(tensor).transpose(1, 2).masked_fill(~self.is_real, 0)
        return tensor[:, :, None].expand(-1, -1, heads // tensor.shape[1], -1, -1).flatten(1, 2)

    def write(self, tensor: Tensor, dtype: torch.dtype) -> Tensor:
        tensor = tensor.transpose(1, 2)
        if self._format == "thd":
            tensor = tensor[0]
        elif self._format == "sbhd":
            tensor = tensor.transpose(0, 1)
        return tensor.new_empty(tensor.shape, dtype=dtype).copy_(tensor)

    def read_statistics(self, tensor: Tensor) -> Tensor:
        return tensor.transpose(0, 1)[None] if self._format == "thd" else tensor

    def write_statistics(self, tensor: Tensor) -> Tensor:
        return self.write(tensor, tensor.dtype) if self._format == "thd" else tensor


def _format(layout: IntEnum) -> str:
    """The order of dimensions that queries, keys and values share, or "" if there is none."""
    parts = layout.name.removeprefix("NVTE_").lower().replace("2", "").replace("3", "").split("_")
    return parts[0] if len(set(parts)) == 1 and parts[0] in ("sbhd", "bshd", "thd") else ""


def _has_bias(bias_type: IntEnum) -> bool:
    return bool(bias_type == NVTE_Bias_Type.NVTE_POST_SCALE_BIAS)


def _has_sink(softmax_type: IntEnum) -> bool:
    return bool(softmax_type != NVTE_Softmax_Type.NVTE_VANILLA_SOFTMAX)


def _scores(q: Tensor, k: Tensor, scale: float, bias: Tensor | None) -> Tensor:
    scores = q @ k.mT * scale
    return scores if bias is None else scores + bias


def _visible(
    queries: _Tokens, keys: _Tokens, mask_type: IntEnum, window: tuple[int, int], bottom_right: bool
) -> Tensor:
    """Which keys each query attends to. A window's bound of -1 is no bound."""
    before, after = window
    if "CAUSAL" in mask_type.name:
        after = 0
        bottom_right = "BOTTOM_RIGHT" in mask_type.name
    ahead = keys.position.mT - queries.position
    if bottom_right:
        ahead = ahead - (keys.length.mT - queries.length)
    visible = (queries.sequence == keys.sequence.mT) & queries.is_real & keys.is_real.mT
    if before >= 0:
        visible = visible & (ahead >= -before)
    if after >= 0:
        visible = visible & (ahead <= after)
    return visible


def _dropout_factors(weights: Tensor, probability: float, seed: Tensor) -> Tensor:
    """A hash of the seed and each weight's index, so that the backward pass can repeat it.

    Seeding a generator would make the host wait for the seed. The hash is MurmurHash3's finalizer.
    """
    low = 2**32 - 1
    bits = torch.arange(math.prod(weights.shape), device=weights.device).view(weights.shape)
    for word in seed & low:
        bits = bits ^ word
        bits = (bits ^ bits >> 16) * 0x85EBCA6B & low
        bits = (bits ^ bits >> 13) * 0xC2B2AE35 & low
        bits = bits ^ bits >> 16
    return (bits >= int(probability * 2**32)) / (1 - probability)

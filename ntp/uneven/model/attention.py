"""Causal core attention that never stores the matrix of scores.

megatron-core's core attention keeps ``heads x sequence x sequence`` scores for the backward pass.
torch's `scaled_dot_product_attention` computes them block by block, and recomputes them in backward
(Dao et al. 2022, FlashAttention). It does so on CPUs in every precision, and on GPUs in all but
float64.

That kernel supports neither attention sinks, soft capping nor the masks of
`ntp.uneven.model.dropout`. With any of these, the scores are computed for a block of queries at a
time, and recomputed in backward.

A packed sequence is computed document by document, which needs no mask and skips all scores between
documents. Transformer Engine's core attention gets all documents in one call, in its ``thd``
format.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from functools import partial
from itertools import pairwise
from typing import Any

import torch
import torch.nn.functional as functional
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.ntp.uneven.model.dropout import dropped, hashes, query_hashes
from everstep.ntp.uneven.model.slot import Slot

QUERIES = 512
"""The number of queries whose attention scores are in memory at one time."""


class CausalAttention(nn.Module):
    """A replacement for megatron-core's DotProductAttention that takes the same arguments.

    `channels` is the width of all local heads, averaged over keys and values. `softmax_offset` is
    the score of each head's attention sink, a key without a value. `slot` provides the CP group,
    the document boundaries and the dropout keys. The builder of the layer sets the dropout `site`.
    """

    def __init__(
        self,
        config: Any,
        layer_number: int,
        softmax_scale: float | None = None,
        k_channels: int | None = None,
        v_channels: int | None = None,
        attn_mask_type: Any = None,
        slot: Slot | None = None,
        **_unused: Any,
    ) -> None:
        from megatron.core.transformer.utils import is_layer_window_attention

        super().__init__()
        if getattr(attn_mask_type, "name", "") in ("no_mask", "arbitrary"):
            raise ModelRefused(
                f"The layer spec has {attn_mask_type}, but everstep's loop supports only causal "
                "attention. Use a causal mask type."
            )
        heads = config.num_attention_heads // config.tensor_model_parallel_size
        keys = k_channels or config.kv_channels
        self.channels = heads * (keys + (v_channels or keys)) // 2
        self._scale, self._slot = softmax_scale, slot
        self._cap, self._rate = config.attn_logit_softcapping, config.attention_dropout
        self.site = 0
        window, skipped = config.window_size, config.window_attn_skip_freq
        has_window = is_layer_window_attention(window, skipped, layer_number) and window[0] >= 0
        self._window = window[0] if has_window else None
        self.softmax_offset: Tensor | None
        if config.softmax_type == "learnable":
            self.softmax_offset = nn.Parameter(torch.empty(heads, dtype=config.params_dtype))
        else:
            fixed = torch.zeros(heads) if config.softmax_type == "off-by-one" else None
            self.register_buffer("softmax_offset", fixed, persistent=False)

    def forward(
        self, query: Tensor, key: Tensor, value: Tensor, _mask: None, **_unused: Any
    ) -> Tensor:
        """Compute attention over inputs of shape ``[sequence, batch, heads or groups, channels]``.

        The result has the shape ``[sequence, batch, heads * channels]``.
        """
        if self._slot is not None and self._slot.context is not None:
            return self._slot.context.attend(self._attend, query, key, value)
        return self._attend(query, key, value)

    def _attend(self, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        """Compute attention for keys that start at position 0 and end at the last query's position.

        There may be more keys than queries.
        """
        slot, rows = self._slot, None
        if slot is not None and self._rate and slot.sequences.keys:
            rows = query_hashes(slot, self.site, query, len(key))
        if slot is None or not slot.sequences.starts:
            return self._causal(query, key, value, rows)
        queries, keys, values = (tensor.split(1, dim=1) for tensor in (query, key, value))
        outputs = [
            self._by_documents(
                starts, queries[n], keys[n], values[n], None if rows is None else rows[:, n, None]
            )
            for n, starts in enumerate(slot.sequences.starts)
        ]
        return torch.cat(outputs, dim=1) if len(outputs) > 1 else outputs[0]

    def _by_documents(
        self, starts: Sequence[int], query: Tensor, key: Tensor, value: Tensor, rows: Tensor | None
    ) -> Tensor:
        """Compute attention for one packed sequence, whose documents begin at `starts`."""
        first, stop = len(key) - len(query), len(key)
        bounds = [*starts[bisect_right(starts, first) - 1 : bisect_left(starts, stop)], stop]
        # Use split, because the backward pass of each slice would fill a full-length tensor.
        sizes = [b - a for a, b in pairwise([0, *bounds])]
        keys, values = (tensor.split(sizes)[1:] for tensor in (key, value))
        sizes = [b - a for a, b in pairwise([first, *bounds[1:]])]
        hashed = [None] * len(sizes) if rows is None else rows.split(sizes)
        documents = zip(query.split(sizes), keys, values, hashed, strict=True)
        return torch.cat([self._causal(*document, is_part=True) for document in documents])

    def _causal(
        self, query: Tensor, key: Tensor, value: Tensor, rows: Tensor | None, is_part: bool = False
    ) -> Tensor:
        """Compute causal attention for a sequence, or for one of its documents if `is_part`.

        `rows` has a hash for each query, from which the dropout mask is derived.
        """
        readers, length = query.shape[2] // key.shape[2], len(key)
        is_plain = self._cap is None and self.softmax_offset is None and rows is None
        sees_all = self._window is None or self._window >= length - 1
        # On GPUs, only the bfloat16 kernels support GQA. Otherwise torch would keep the scores.
        knows_groups = not query.is_cuda or (sees_all and query.dtype is torch.bfloat16)
        if readers > 1 and not (is_plain and knows_groups):
            key, value = (tensor.repeat_interleave(readers, dim=2) for tensor in (key, value))
        query, key, value = (tensor.permute(1, 2, 0, 3) for tensor in (query, key, value))
        is_short = query.shape[2] <= QUERIES
        if is_plain and (sees_all or is_short or not is_part):
            context = self._fused(query, key, value, sees_all)
        elif is_short and rows is None and not is_part:
            context = self._by_scores(query, key, value)
        else:
            rows = None if rows is None else rows.permute(1, 2, 0, 3)
            context = self._in_blocks(query, key, value, rows, is_plain)
        return context.permute(2, 0, 1, 3).flatten(2).contiguous()

    def _fused(self, query: Tensor, key: Tensor, value: Tensor, sees_all: bool) -> Tensor:
        # The kernels need values as wide as keys.
        lacking = max(0, key.shape[-1] - value.shape[-1])
        mask = None if sees_all else self._seen(query, key)
        if sees_all and query.shape[2] < key.shape[2]:
            from torch.nn.attention.bias import causal_lower_right

            # GPU kernels do not materialize this mask.
            mask = causal_lower_right(query.shape[2], key.shape[2])
        context = functional.scaled_dot_product_attention(
            query,
            key,
            functional.pad(value, (0, lacking)) if lacking else value,
            attn_mask=mask,
            is_causal=mask is None,
            scale=self._scale,
            enable_gqa=key.shape[1] != query.shape[1],
        )
        return context[..., :-lacking] if lacking else context

    def _in_blocks(
        self, query: Tensor, key: Tensor, value: Tensor, rows: Tensor | None, is_plain: bool
    ) -> Tensor:
        """Compute attention for a block of queries at a time, to limit memory use.

        `is_plain` means that there is no dropout, soft capping or attention sink. Each block then
        uses the fused kernel, and the split serves only to keep the sliding-window mask small.
        """
        blocks, ahead = [], key.shape[2] - query.shape[2]
        for start in range(ahead, key.shape[2], QUERIES):
            seen = slice(max(0, start - (self._window or start)), start + QUERIES)
            own = slice(start - ahead, seen.stop - ahead)
            inputs = [query[:, :, own], key[:, :, seen], value[:, :, seen]]
            if rows is not None:
                inputs += [rows[:, :, own], hashes(key.shape[2], key.device)[seen]]
            compute = partial(self._fused, sees_all=False) if is_plain else self._by_scores
            blocks.append(
                checkpoint(compute, *inputs, use_reentrant=False, preserve_rng_state=False)
            )
        return torch.cat(blocks, dim=2)

    def _by_scores(self, query: Tensor, key: Tensor, value: Tensor, *hashed: Tensor) -> Tensor:
        """Compute attention from explicit scores. `hashed` has the dropout hashes, if any."""
        wide = torch.promote_types(query.dtype, torch.float32)
        scores: Tensor = (query @ key.mT).to(wide) * (self._scale or key.shape[-1] ** -0.5)
        if self._cap is not None:
            scores = (scores / self._cap).tanh() * self._cap
        scores = scores.masked_fill(~self._seen(query, key), -torch.inf)
        if self.softmax_offset is not None:
            sinks = self.softmax_offset.to(wide).view(-1, 1, 1).expand(*scores.shape[:3], 1)
            scores = torch.cat([scores, sinks], dim=-1)
        weights = scores.softmax(dim=-1)[..., : key.shape[2]].to(value.dtype)
        return (dropped(weights, self._rate, *hashed) if hashed else weights) @ value

    def _seen(self, query: Tensor, key: Tensor) -> Tensor:
        """Return the causal mask ``[queries, keys]``, aligning the last query with the last key."""
        ahead = key.shape[2] - query.shape[2]
        seen = query.new_ones(query.shape[2], key.shape[2], dtype=torch.bool).tril(ahead)
        return seen if self._window is None else seen.triu(ahead - self._window)


def engine_attention(spec: Any, slot: Slot, config: Any, **options: Any) -> nn.Module:
    """Build Transformer Engine's core attention from `spec`, with masking between documents.

    Its kernels draw their own dropout masks, so CausalAttention is built instead if there is
    attention dropout.
    """
    from megatron.core.transformer.spec_utils import build_module

    if config.attention_dropout:
        return CausalAttention(config, slot=slot, **options)

    def in_one_row(_core: nn.Module, given: tuple[Any, ...], named: dict[str, Any]) -> Any:
        if not slot.sequences.starts:
            return None
        packed = (tensor.transpose(0, 1).flatten(0, 1).contiguous() for tensor in given[:3])
        parameters = slot.sequences.packed_seq_params
        return (*packed, *given[3:]), named | {"packed_seq_params": parameters}

    def in_sequences(_core: nn.Module, _given: Any, output: Tensor) -> Tensor:
        if not (batch := len(slot.sequences.starts)):
            return output
        return output.reshape(batch, len(output) // batch, -1).transpose(0, 1).contiguous()

    core: nn.Module = build_module(spec, config=config, **options)
    core.register_forward_pre_hook(in_one_row, with_kwargs=True)
    core.register_forward_hook(in_sequences)
    return core

"""RMSNorm of queries and keys across all heads of a token, as in OLMo 2 and MiniMax-M2.

Each TP slot has only some heads, so the mean square is summed over the tensor-parallel group: one
number per token and norm, in forward and in backward.

The weights are replicated, and a slot's gradient covers only its own heads. Sharded weights would
have no single owner where a KV group lies on several slots (`ntp.uneven.model.split_kv_groups`).
"""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from everstep.ntp.layout.atoms import KV_GROUP, QUERY_HEAD
from everstep.ntp.uneven.model.slot import Slot
from everstep.ntp.uneven.model.split_kv_groups import SplitKvGroups


def normalize_across_heads(attention: nn.Module, whole: Any, slot: Slot) -> None:
    """Replace the QK norms of a TP rank's `attention`. `whole` is the unsharded configuration."""
    heads, groups = whole.num_attention_heads, whole.num_query_groups
    owned = slot.owned[QUERY_HEAD if slot.all_heads else KV_GROUP]
    atoms = [atom for run in owned for atom in range(run.start, run.stop)]
    width, keys, fraction = heads // groups, atoms, 1.0
    if slot.all_heads:
        cut = SplitKvGroups.of(whole, slot)
        # Attention repeats a key head for every few atoms. All its copies together count once.
        keys = [atom // cut.pieces for atom in atoms[:: cut.together]]
        width, fraction = cut.heads, cut.together / cut.pieces
    queries = [atom * width + head for atom in atoms for head in range(width)]
    attention.q_layernorm = _NormAcrossHeads(whole, heads, queries, 1.0, slot.group)
    attention.k_layernorm = _NormAcrossHeads(whole, groups, keys, fraction, slot.group)


class _NormAcrossHeads(nn.Module):
    """An RMSNorm across all `heads` attention heads, of which this TP rank has those in `own`.

    The rank's contribution to the mean square is multiplied by `fraction`.
    """

    _own: Tensor

    def __init__(
        self, config: Any, heads: int, own: list[int], fraction: float, group: Any
    ) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(heads * config.kv_channels))
        self.register_buffer("_own", torch.tensor(own), persistent=False)
        self._factor, self._epsilon = fraction / len(self.weight), config.layernorm_epsilon
        self._group = group

    def forward(self, heads: Tensor) -> Tensor:
        """Normalize a tensor of shape ``[sequence, batch, own heads, channels]``."""
        wide = torch.promote_types(heads.dtype, torch.float32)
        length = torch.linalg.vector_norm(heads, dim=(2, 3), keepdim=True, dtype=wide)
        mean = length.square() * self._factor
        if self._group.size() > 1:
            mean = _Summed.apply(mean, self._group)  # type: ignore[no-untyped-call]
        plain: Tensor = (heads * (mean + self._epsilon).rsqrt()).to(heads.dtype)
        return plain * self.weight.view(-1, heads.shape[-1])[self._own]


class _Summed(torch.autograd.Function):
    """An all-reduce whose gradient is all-reduced too, as every TP rank uses the sum."""

    @staticmethod
    def forward(ctx: Any, part: Tensor, group: Any) -> Tensor:
        ctx.group = group
        return _sum(part, group)

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, None]:
        return _sum(grad_outputs[0], ctx.group), None


def _sum(part: Tensor, group: Any) -> Tensor:
    total = part.clone(memory_format=torch.contiguous_format)
    dist.all_reduce(total, group=group)
    return total

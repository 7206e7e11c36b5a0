"""Embedding and cross-entropy over an unevenly sharded vocabulary.

Both need to know which token ids a TP slot owns, and not only how many. After a failure these ids
are not contiguous, so a table maps each token id to its local row, or to -1 if another slot owns
it.

The cross-entropy uses two all-reduces: one for the maximum, and one for both the target logit and
the sum of exponentials. This follows Shoeybi et al., "Megatron-LM" (2019), section 3.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import torch
import torch.distributed as dist
import torch.nn.functional as functional
from torch import Tensor, nn

from everstep.ntp.layout.ranges import Range

NO_PROBABILITY: Final = -(2.0**15)
"""A logit whose exponential is 0, even in float16. With -inf, fused kernels return NaN for a block
of padding, and a TP rank that has only padding would be blamed for a numerical fault."""


class VocabularyShard(nn.Module):
    """The embedding of the token ids that one TP slot owns, summed over the TP group.

    `rows` maps a token id to its local row of `weight`, or to -1 if another slot owns it. With
    `sequence_parallel`, each slot gets the sum only for its part of the sequence.
    """

    def __init__(
        self, weight: nn.Parameter, rows: Tensor, group: dist.ProcessGroup, sequence_parallel: bool
    ) -> None:
        super().__init__()
        self.weight = weight
        self._group = group
        self._sequence_parallel = sequence_parallel
        self.register_buffer("_rows", rows, persistent=False)

    def forward(self, token_ids: Tensor) -> Tensor:
        """Embed ``[batch, sequence]`` ids as ``[batch, sequence, hidden]``.

        With sequence parallelism, the result is ``[sequence / degree, batch, hidden]``.
        """
        from megatron.core.tensor_parallel.mappings import (
            reduce_from_tensor_model_parallel_region,
            reduce_scatter_to_sequence_parallel_region,
        )

        rows: Tensor = self._rows[token_ids]  # type: ignore[index]
        elsewhere = rows < 0
        embedded = functional.embedding(rows.clamp(min=0), self.weight)
        embedded = embedded.masked_fill(elsewhere.unsqueeze(-1), 0.0)
        if self._sequence_parallel:
            return reduce_scatter_to_sequence_parallel_region(  # type: ignore[no-any-return]
                embedded.transpose(0, 1).contiguous(), group=self._group
            )
        return reduce_from_tensor_model_parallel_region(  # type: ignore[no-any-return]
            embedded, group=self._group
        )


class VocabularyCrossEntropy(torch.autograd.Function):
    """Per-token cross-entropy over logits whose vocabulary is sharded unevenly over a group.

    The logits are ``[..., local vocabulary]``. `target_rows` ``[...]`` has the local row of each
    target, or -1. The loss is computed in the logits' dtype, but at least in float32.
    """

    @staticmethod
    def forward(ctx: Any, logits: Tensor, target_rows: Tensor, group: dist.ProcessGroup) -> Tensor:
        """Return the loss ``[...]`` of each token."""
        wide = logits if logits.dtype in (torch.float32, torch.float64) else logits.float()
        maximum = wide.max(dim=-1).values
        dist.all_reduce(maximum, op=dist.ReduceOp.MAX, group=group)
        shifted = wide - maximum.unsqueeze(-1)
        owned = target_rows >= 0
        picked = shifted.gather(-1, target_rows.clamp(min=0).unsqueeze(-1)).squeeze(-1)
        exponentials = shifted.exp_()
        sums = torch.stack([picked.masked_fill(~owned, 0.0), exponentials.sum(dim=-1)])
        dist.all_reduce(sums, group=group)
        target_logit, partition = sums
        probabilities = exponentials.div_(partition.unsqueeze(-1))
        ctx.save_for_backward(probabilities, target_rows)
        ctx.logits_dtype = logits.dtype
        losses: Tensor = partition.log() - target_logit
        return losses

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, None, None]:
        """Return the local logits' gradient: (softmax - one-hot target) * incoming gradient."""
        probabilities, target_rows = ctx.saved_tensors
        gradient = probabilities.clone()
        owned = (target_rows >= 0).to(gradient.dtype).unsqueeze(-1)
        gradient.scatter_add_(-1, target_rows.clamp(min=0).unsqueeze(-1), -owned)
        gradient.mul_(grad_outputs[0].unsqueeze(-1))
        return gradient.to(ctx.logits_dtype), None, None


def local_numbers(owned: Sequence[Range], total: int, per_atom: int = 1) -> Tensor:
    """Return a table from global indexes, such as token ids, to indexes in a TP rank's shard.

    The table has `total` entries, with -1 for those that the rank does not own. Each sharding unit
    in `owned` covers `per_atom` indexes.
    """
    numbers = torch.full((total,), -1, dtype=torch.long, device="cpu")
    mine = torch.cat(
        [torch.arange(r.start * per_atom, r.stop * per_atom, device="cpu") for r in owned]
    )
    numbers[mine] = torch.arange(len(mine), device="cpu")
    return numbers


def split_padding(rows: Tensor, token_ids: int | None) -> tuple[Tensor, Tensor | None]:
    """Separate the vocabulary's padding from `rows`, the table from token ids to local rows.

    Returns the table for the first `token_ids` ids, and this TP rank's padding rows, or None if it
    has none.
    """
    if token_ids is None:
        return rows, None
    padding = rows[token_ids:][rows[token_ids:] >= 0]
    return rows[:token_ids], padding if len(padding) else None


def mask_padding(logits: Tensor, padding: Tensor | None) -> None:
    """Exclude `padding` rows from the softmax of logits ``[..., local vocabulary]``, in place."""
    if padding is not None:
        # Autograd would copy the whole gradient to zero what the cross-entropy leaves zero anyway.
        logits.data.index_fill_(-1, padding, NO_PROBABILITY)

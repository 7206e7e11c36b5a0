"""The MoE router, with the options of megatron-core's TopKRouter, and its load balancing.

There is no expert capacity, no token is dropped, and nothing is random, so a token's experts depend
on that token alone. Scores are compared in float32 (float64 in a float64 model). Ties go to the
lower expert number, so the choice is deterministic.

No loss may depend on how the replicas divide a batch. The z loss (Zoph et al. 2022) is a sum over
tokens, and ``seq_aux_loss`` is a sum over sequences. If the job has fixed microbatches,
``aux_loss`` (Fedus et al. 2021) weights each expert's score with its fraction of the microbatch's
tokens, as in Megatron. Otherwise, and for ``global_aux_loss``, the fractions come from the whole
previous step.

In packed sequences, all of these losses count only the positions whose labels have a loss. Padding
is therefore ignored, and a coefficient has the same weight relative to the main loss however few
labels there are.

The token fractions (`expert_shares`) and the expert bias (Wang et al. 2024) are buffers that are
computed from the number of tokens per expert. The backward pass adds these counts to the buffer's
`main_grad`. Like gradients, the counts are therefore summed over all replicas once per step,
counted only once under activation checkpointing, and kept or dropped when a step is interrupted.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as functional
from torch import Tensor, nn

from everstep.ntp.layout.atoms import Update
from everstep.ntp.uneven.model.slot import Slot


class Router(nn.Module):
    """A top-k router that is replicated on each TP rank.

    Its parameters are ``weight`` [experts, h], and ``bias`` if linear layers have biases.
    """

    expert_bias: Tensor | None
    expert_shares: Tensor | None

    def __init__(self, config: Any, slot: Slot) -> None:
        super().__init__()
        self._config, self._slot = config, slot
        experts = config.num_moe_experts
        kinds, factors = config.moe_router_load_balancing_type, config.moe_aux_loss_coeff
        coefficients = (
            {kinds: factors} if isinstance(kinds, str) else dict(zip(kinds, factors, strict=True))
        )
        self._by_sequence = coefficients.get("seq_aux_loss", 0.0)
        self._by_step = coefficients.get("aux_loss", 0.0) + coefficients.get("global_aux_loss", 0.0)
        has_fractions, self._by_microbatch = self._by_step, 0.0
        if getattr(config, "fixed_microbatches", False):
            # The buffer stays, so that the model metadata does not depend on the job.
            self._by_microbatch = coefficients.get("aux_loss", 0.0)
            self._by_step = coefficients.get("global_aux_loss", 0.0)
        self.weight = nn.Parameter(torch.empty(experts, config.hidden_size))
        self.bias = nn.Parameter(torch.empty(experts)) if config.add_bias_linear else None
        for update, is_there in (
            (Update.EXPERT_BIAS, config.moe_router_enable_expert_bias),
            (Update.EXPERT_SHARES, has_fractions),
        ):
            self.register_buffer(update.value, torch.zeros(experts) if is_there else None)

    def forward(self, hidden: Tensor) -> tuple[Tensor, Tensor]:
        """Return the gates and global expert numbers for the tokens ``[sequence, batch, h]``.

        Both are ``[sequence, batch, top_k]``, with the best expert first. Gates are float32 or
        wider.
        """
        config, wide = self._config, torch.promote_types(hidden.dtype, torch.float32)
        bias = None if self.bias is None else self.bias.to(wide)
        scores = logits = functional.linear(hidden.to(wide), self.weight.to(wide), bias)
        if is_sigmoid := config.moe_router_score_function == "sigmoid":
            scores = logits.sigmoid()
        elif config.moe_router_pre_softmax:
            scores = logits.softmax(dim=-1)
        experts = self._choose(scores.detach())
        gates = scores.gather(-1, experts)
        if scores is logits:
            gates = gates.softmax(dim=-1)
        elif is_sigmoid and config.moe_router_topk > 1:
            gates = _normalized(gates)
        if config.moe_router_topk_scaling_factor:
            gates = gates * config.moe_router_topk_scaling_factor
        if not gates.requires_grad:
            return gates, experts
        real, learned = slice(self._slot.length), self._slot.sequences.learned
        learned = None if learned is None else learned[real].unsqueeze(-1)
        if self._by_sequence or self._by_microbatch or self._by_step or config.moe_z_loss_coeff:
            # Every slot computes this loss, and their gradients are summed.
            loss = self._loss(logits[real], learned)
            gates = self._slot.with_loss(gates, loss / self._slot.group.size())
        is_counting = self.expert_bias is not None or self.expert_shares is not None
        if is_counting and self._slot.loss_scale:
            gates.register_hook(lambda _: self._count(experts[real], learned))
        return gates, experts

    def _choose(self, scores: Tensor) -> Tensor:
        config = self._config
        if self.expert_bias is not None:
            scores = scores + self.expert_bias
        if allowed := config.moe_router_group_topk:
            groups = scores.unflatten(-1, (config.moe_router_num_groups, -1))
            counted = config.moe_router_group_scores or config.moe_router_topk // allowed
            worth = groups.topk(counted).values.sum(dim=-1)
            out = torch.ones_like(worth, dtype=torch.bool).scatter(-1, _best(worth, allowed), False)
            scores = groups.masked_fill(out.unsqueeze(-1), -torch.inf).flatten(-2)
        return _best(scores, config.moe_router_topk)

    def _loss(self, logits: Tensor, learned: Tensor | None) -> Tensor:
        """Return the summed auxiliary losses for `logits` [sequence, batch, experts].

        If the loss mask `learned` [sequence, batch, 1] is given, only its tokens count.
        """
        config, top_k = self._config, self._config.moe_router_topk
        is_sigmoid = config.moe_router_score_function == "sigmoid"
        scores = _normalized(logits.sigmoid()) if is_sigmoid else logits.softmax(dim=-1)
        fractions = 0.0 if self.expert_shares is None else self._by_step * self.expert_shares
        if self._by_sequence or self._by_microbatch:
            taken = torch.zeros_like(scores).scatter(-1, _best(scores, top_k), 1 / top_k)
            of_sequence, of_microbatch = self._token_fractions(taken, learned)
            fractions = (
                fractions + self._by_sequence * of_sequence + self._by_microbatch * of_microbatch
            )
        scores = scores if learned is None else scores * learned
        loss: Tensor = (scores.sum(dim=0) * fractions).sum() * config.num_moe_experts
        if config.moe_z_loss_coeff:
            squares = logits.logsumexp(dim=-1, keepdim=True).square()
            squares = squares if learned is None else squares * learned
            loss = loss + squares.sum() * config.moe_z_loss_coeff
        return loss

    def _token_fractions(self, taken: Tensor, learned: Tensor | None) -> tuple[Tensor, Tensor]:
        """Return the fraction of tokens routed to each expert, per sequence and per microbatch.

        Both are averages of `taken`, which is 1 / top_k for each token's chosen experts and 0 for
        the others.
        """
        context = self._slot.context
        if learned is None:
            if context is None:
                mean = taken.mean(dim=0)
            else:
                mean = context.sum(taken.sum(dim=0)) / context.whole_length
            return mean, mean.mean(dim=0)
        assert self._slot.sequences.packing is not None
        tokens = self._slot.sequences.packing.learned.sum(dim=1, keepdim=True)
        sums = (taken * learned).sum(dim=0)
        sums = sums if context is None else context.sum(sums)
        return sums / tokens.clamp(min=1), sums.sum(dim=0) / tokens.sum().clamp(min=1)

    def _count(self, experts: Tensor, learned: Tensor | None) -> None:
        for buffer in self.buffers():
            if (total := getattr(buffer, "main_grad", None)) is not None:
                # Count in integers first, because adding 1 to a float32 of 2**24 has no effect.
                counts = experts.new_zeros(len(buffer))
                ones = torch.ones_like(experts) if learned is None else learned.expand_as(experts)
                total += counts.index_add_(0, experts.flatten(), ones.flatten())


def follow_counts(update: Update, values: Tensor, counts: Tensor, bias_rate: float) -> None:
    """Update a router's expert bias or token fractions from a step's token `counts` per expert."""
    counts = counts.double()
    if update is Update.EXPERT_SHARES:
        values.copy_(counts / counts.sum().clamp(min=1))
    else:
        values += (counts.sum() - counts * len(counts)).sign().to(values.dtype) * bias_rate


def _best(scores: Tensor, count: int) -> Tensor:
    # topk is not used, because it does not define the order of ties.
    return scores.argsort(dim=-1, descending=True, stable=True)[..., :count]


def _normalized(scores: Tensor) -> Tensor:
    return scores / (scores.sum(dim=-1, keepdim=True) + 1e-20)

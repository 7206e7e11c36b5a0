"""The router of a mixture of experts and its load-balancing loss (--moe-router-fusion).

What the forward kernels save for the backward ones is the logits. The argument names are those that
Transformer Engine passes by name.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum

import torch
from torch import Tensor
from torch.nn import functional

from everstep.trainer.tools.emulator.engine import absent
from everstep.trainer.tools.emulator.engine.enums import DType, NVTERoutingMapFormat
from everstep.trainer.tools.emulator.engine.kernel import kernel, store, wide


@kernel
def fused_topk_with_score_function_fwd(
    logits: Tensor,
    topk: int,
    softmax_first: bool,
    groups: int,
    group_topk: int,
    scale: float | None,
    score_function: str,
    expert_bias: Tensor | None,
    routing_map_format: IntEnum,
    indices: Tensor | None,
) -> tuple[Tensor, Tensor, Tensor]:
    if indices is not None:
        absent.refuse("fused router that returns indices")
    ranking = wide(logits)
    if score_function != "softmax" or softmax_first:
        ranking = _scores(ranking, score_function)
    if expert_bias is not None:
        ranking = ranking + expert_bias
    if group_topk:
        grouped = ranking.unflatten(-1, (groups, -1))
        is_open = _largest(grouped.topk(topk // group_topk).values.sum(-1), group_topk)
        ranking = grouped.masked_fill(~is_open[..., None], -torch.inf).flatten(-2)
    routes = _routing_map(ranking, topk, routing_map_format)
    probs = _probs(wide(logits), routes, topk, softmax_first, scale, score_function)
    return probs.to(logits.dtype), routes, wide(logits).clone()


@kernel
def fused_topk_with_score_function_bwd(
    routes: Tensor,
    logits: Tensor,
    dprobs: Tensor,
    dlogits: Tensor,
    topk: int,
    softmax_first: bool,
    scale: float | None,
    score_function: str,
    *_formats: object,
) -> None:
    settings = routes, topk, softmax_first, scale, score_function
    store(dlogits, _gradient(lambda x: _probs(x, *settings), logits, dprobs))


@kernel
def fused_score_for_moe_aux_loss_fwd(
    logits: Tensor, topk: int, score_function: str, routing_map_format: IntEnum
) -> tuple[Tensor, Tensor, Tensor]:
    shares = _normalized(_scores(wide(logits), score_function))
    return shares, _routing_map(shares, topk, routing_map_format), wide(logits).clone()


@kernel
def fused_score_for_moe_aux_loss_bwd(
    intermediate_output: Tensor,
    grad_scores: Tensor,
    grad_logits: Tensor,
    topk: int,
    score_function: str,
) -> None:
    def shares(logits: Tensor) -> Tensor:
        return _normalized(_scores(logits, score_function))

    store(grad_logits, _gradient(shares, intermediate_output, grad_scores))


@kernel
def fused_moe_aux_loss_fwd(
    probs: Tensor,
    tokens_per_expert: Tensor,
    total_num_tokens: int | Tensor,
    num_experts: int,
    topk: int,
    coeff: float,
    **_: object,
) -> tuple[Tensor, Tensor]:
    """Return the loss of the Switch Transformer, and its constant factor."""
    factor = wide(probs.new_ones(())) * (coeff * num_experts / topk / total_num_tokens**2)
    return ((wide(probs) * tokens_per_expert).sum() * factor).to(probs.dtype), factor


fused_moe_aux_loss_fwd_graph_safe = fused_moe_aux_loss_fwd


@kernel
def fused_moe_aux_loss_bwd(
    Const_buf: Tensor,  # noqa: N803
    tokens_per_expert: Tensor,
    num_rows: int,
    num_cols: int,
    grad_aux_loss: Tensor,
) -> Tensor:
    row = tokens_per_expert * Const_buf * grad_aux_loss
    return row.to(grad_aux_loss.dtype).expand(num_rows, num_cols).contiguous()


@kernel
def get_moe_aux_loss_workspace_config() -> tuple[tuple[int], int]:
    return (1,), DType.kFloat32


def _scores(logits: Tensor, score_function: str) -> Tensor:
    if score_function == "sqrtsoftplus":
        return functional.softplus(logits).sqrt()
    return logits.sigmoid() if score_function == "sigmoid" else logits.softmax(-1)


def _probs(
    logits: Tensor,
    routes: Tensor,
    topk: int,
    softmax_first: bool,
    scale: float | None,
    score_function: str,
) -> Tensor:
    if score_function == "softmax" and not softmax_first:
        logits = logits.masked_fill(~routes, -torch.inf)
    probs = _scores(logits, score_function) * routes
    if score_function != "softmax" and topk > 1:
        probs = _normalized(probs)
    return probs * (scale or 1)


def _normalized(scores: Tensor) -> Tensor:
    return scores / (scores.sum(-1, keepdim=True) + 1e-20)


def _routing_map(ranking: Tensor, topk: int, routing_map_format: IntEnum) -> Tensor:
    if routing_map_format != NVTERoutingMapFormat.BYTEMAP:
        absent.refuse("fused router that returns a bitmap")
    return _largest(ranking, topk)


def _largest(values: Tensor, count: int) -> Tensor:
    return torch.zeros_like(values, dtype=torch.bool).scatter_(-1, values.topk(count).indices, True)


def _gradient(function: Callable[..., Tensor], x: Tensor, dy: Tensor) -> Tensor:
    x = x.detach().requires_grad_()
    with torch.enable_grad():
        y = function(x)
    return torch.autograd.grad(y, x, wide(dy))[0]

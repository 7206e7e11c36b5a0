"""The fused softmax of the attention backend that Transformer Engine calls unfused."""

from __future__ import annotations

import torch
from torch import Tensor

from everstep.trainer.tools.emulator.engine.kernel import kernel, wide


@kernel
def scaled_softmax_forward(scores: Tensor, scale: float) -> Tensor:
    return (wide(scores) * scale).softmax(-1).to(scores.dtype)


@kernel
def scaled_masked_softmax_forward(scores: Tensor, hidden: Tensor, scale: float) -> Tensor:
    """A row in which every key is hidden becomes zero."""
    hidden = hidden.bool()
    probabilities = (wide(scores) * scale).masked_fill(hidden, -torch.inf).softmax(-1)
    return probabilities.masked_fill(hidden, 0).to(scores.dtype)


@kernel
def scaled_softmax_backward(dy: Tensor, probabilities: Tensor, scale: float) -> Tensor:
    weighted = wide(dy) * probabilities
    return ((weighted - probabilities * weighted.sum(-1, keepdim=True)) * scale).to(dy.dtype)


scaled_masked_softmax_backward = scaled_softmax_backward

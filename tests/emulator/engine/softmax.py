"""The fused softmax of the attention backend that Transformer Engine calls unfused."""

import torch

from tests.emulator.engine.kernel import kernel, wide


@kernel
def scaled_softmax_forward(scores, scale):
    return (wide(scores) * scale).softmax(-1).to(scores.dtype)


@kernel
def scaled_masked_softmax_forward(scores, hidden, scale):
    """A row in which every key is hidden becomes zero."""
    hidden = hidden.bool()
    probabilities = (wide(scores) * scale).masked_fill(hidden, -torch.inf).softmax(-1)
    return probabilities.masked_fill(hidden, 0).to(scores.dtype)


@kernel
def scaled_softmax_backward(dy, probabilities, scale):
    weighted = wide(dy) * probabilities
    return ((weighted - probabilities * weighted.sum(-1, keepdim=True)) * scale).to(dy.dtype)


scaled_masked_softmax_backward = scaled_softmax_backward

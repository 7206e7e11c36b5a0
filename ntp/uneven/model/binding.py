"""Lists the state tensors of a model under the names that the model metadata uses."""

from __future__ import annotations

from typing import Any

from torch import Tensor


def tensors_of(model: Any) -> dict[str, Tensor]:
    """Return a model chunk's parameters and persistent floating-point buffers, by global name."""
    named = dict(model.named_parameters())
    for prefix, module in model.named_modules():
        for name, buffer in module.named_buffers(recurse=False):
            if name not in module._non_persistent_buffers_set and buffer.is_floating_point():
                named[f"{prefix}.{name}"] = buffer
    tied = model.share_embeddings_and_output_weights
    return {model.chunk.global_name(name, tied): tensor for name, tensor in named.items()}

"""What multi-latent attention needs with uneven shards.

Its projections down belong to no head, so every slot has them whole.

One positional key is shared by all heads. No column-parallel layer lies between it and them, so
without sequence parallelism nothing in megatron-core sums its gradient over the slots, at even
degrees either (Megatron-LM issue 1699). Once that is mended a second sum would count twice, so
`ntp.model.measure` finds out whether one is needed.
"""

from __future__ import annotations

import sys
from typing import Any

import torch
import torch.nn.functional as functional
from torch import Tensor, nn

KEYS_DOWN = "linear_kv_down_proj"


class WholeLinear(nn.Module):
    """A linear layer without bias that every slot has whole, called as megatron-core's are."""

    def __init__(self, inputs: int, outputs: int, *, config: Any, **_unused: Any) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.empty(outputs, inputs, dtype=config.params_dtype))

    def forward(self, hidden: Tensor) -> tuple[Tensor, None]:
        """The product, and no bias."""
        return functional.linear(hidden, self.weight), None


def whole_linear() -> type:
    """WholeLinear, which megatron-core accepts as a projection down from now on."""
    from megatron.core.transformer.multi_latent_attention import MLASelfAttention

    names = vars(sys.modules[MLASelfAttention.__module__])
    names["Linear"] = WholeLinear
    # It asks for instances of these, which are no classes without Transformer Engine.
    for name in ("QuantizedTensor", "TELinear"):
        if not isinstance(names.get(name), type):
            names[name] = type(name, (), {})
    return WholeLinear


def sum_shared_keys(model: nn.Module, channels: int, group: Any) -> None:
    """Have the gradients of the positional keys, of so many `channels`, summed over `group`."""
    from megatron.core.tensor_parallel.mappings import copy_to_tensor_model_parallel_region

    def summed(_module: nn.Module, _inputs: Any, output: tuple[Tensor, None]) -> Any:
        latent, keys = output[0].tensor_split([-channels], dim=-1)
        keys = copy_to_tensor_model_parallel_region(keys, group=group)
        # Some versions sum a copy of a gradient that is not contiguous, and return the original.
        if keys.requires_grad:
            keys.register_hook(Tensor.contiguous)
        return torch.cat([latent, keys], dim=-1), None

    for name, module in model.named_modules():
        if name.endswith(KEYS_DOWN):
            module.register_forward_hook(summed)

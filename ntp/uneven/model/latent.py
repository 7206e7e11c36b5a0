"""Support for multi-latent attention (MLA) with uneven shards.

The down projections belong to no head, so they are replicated on every TP rank.

All heads share one positional key. No column-parallel layer lies between that key and the heads, so
without sequence parallelism megatron-core never sums its gradient over the TP group, even with
equal shards (Megatron-LM issue 1699). Once megatron-core fixes that, a second sum would count the
gradient twice, so `ntp.uneven.model.measure` tests whether the sum is needed.
"""

from __future__ import annotations

import sys
from typing import Any

import torch
import torch.nn.functional as functional
from torch import Tensor, nn

KEYS_DOWN = "linear_kv_down_proj"


class WholeLinear(nn.Module):
    """A replicated linear layer without bias, with the interface of megatron-core's layers."""

    def __init__(self, inputs: int, outputs: int, *, config: Any, **_unused: Any) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.empty(outputs, inputs, dtype=config.params_dtype))

    def forward(self, hidden: Tensor) -> tuple[Tensor, None]:
        """Return the output, and None for the bias."""
        return functional.linear(hidden, self.weight), None


def whole_linear() -> type:
    """Patch megatron-core's MLA to accept a replicated linear layer as a down projection.

    Returns the class of that layer, WholeLinear.
    """
    from megatron.core.transformer.multi_latent_attention import MLASelfAttention

    names = vars(sys.modules[MLASelfAttention.__module__])
    names["Linear"] = WholeLinear
    # megatron-core passes these to isinstance, but without Transformer Engine they are not classes.
    for name in ("QuantizedTensor", "TELinear"):
        if not isinstance(names.get(name), type):
            names[name] = type(name, (), {})
    return WholeLinear


def sum_shared_keys(model: nn.Module, channels: int, group: Any) -> None:
    """Add hooks that all-reduce the gradient of MLA's RoPE key over `group`.

    All heads share this key, which has `channels` channels.
    """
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

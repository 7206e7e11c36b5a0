"""What a guest does differently in a job that computes in FP8 or FP4.

Scales belong to a shard and, with delayed scaling, to earlier steps. A guest has other shards
and keeps no state, so it receives its weights in the model's dtype and computes every scale from
the tensor at hand. Its linear layers still multiply in the job's precision.

For that, each rank's MLP columns and tokens are padded to multiples of 16, or of 32 for MXFP8 and
128 for blockwise scaling and NVFP4. With parameter gather in MXFP8 or FP4, a guest gets the master
weights, from which the full replicas cast theirs too, and otherwise the dequantized ones.

With any parameter gather, a guest quantizes its own shards, which takes 2 more bytes per weight.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from torch import Tensor, nn

_BLOCKS: Final = {"mxfp8": 32, "blockwise": 128}
"""The number of rows or columns that share a scale, by recipe."""
_FP4_ALIGNMENT: Final = 128
"""The multiple to which Megatron pads the tokens of experts for NVFP4's kernels."""
SENT_FROM_MASTERS: Final = ("reuse_grad_buf_for_mxfp8_param_ag", "fp4_param_gather")
"""The settings with which a guest gets the master weights in place of the parameters.

MXFP8 rounds rows and columns separately, so neither gives the other. With an overlapped gather,
such a job also updates all its parameters only during the next step. FP4 is too coarse to be
rounded twice.
"""
_OFF_IN_GUESTS: Final = (
    "fp8_param_gather",
    "fp8_param",
    "fp4_param_gather",
    "fp4_param",
    "reuse_grad_buf_for_mxfp8_param_ag",
    # FP8 attention keeps an amax history even with current scaling.
    "fp8_dot_product_attention",
    "fp8_multi_head_attention",
)


def alignment(flags: Mapping[str, Any]) -> int:
    """Return the multiple to which a guest pads each rank's MLP columns and tokens."""
    if flags.get("fp4"):
        return _FP4_ALIGNMENT
    return _BLOCKS.get(flags.get("fp8_recipe", ""), 16) if flags.get("fp8") else 1


def guest_flags(flags: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values that a guest changes in Megatron's arguments, or in one of its configs."""
    changed: dict[str, Any] = {name: False for name in _OFF_IN_GUESTS if flags.get(name)}
    if flags.get("fp8") and flags.get("fp8_recipe") == "delayed":
        # An empty history gives scales of 1, at which small gradients become zero.
        changed["fp8_recipe"] = "tensorwise"
    return changed


def is_quantized(tensor: Tensor) -> bool:
    """Return whether a weight is stored in FP8 or FP4, as with --fp8-param-gather."""
    if type(tensor) in (Tensor, nn.Parameter):
        return False
    from megatron.core.fp8_utils import is_float8tensor

    return bool(is_float8tensor(tensor))


def master_shard(parameter: Tensor, ddp_config: Any) -> Tensor | None:
    """Return this rank's master weights of `parameter`, if a guest must get them in its place."""
    is_needed = any(getattr(ddp_config, name, False) for name in SENT_FROM_MASTERS)
    return getattr(parameter, "main_param", None) if is_needed else None


def staging_area(parameter: Any) -> Tensor:
    """Return the tensor from which a trained `parameter` is sent, if it needs a conversion.

    This is the memory of its gradient, which is unused from the optimizer step until the next
    `train_step` zeroes it.
    """
    memory: Tensor = parameter.main_grad.view(-1).view(parameter.dtype)
    return memory[: parameter.numel()].view(parameter.shape)

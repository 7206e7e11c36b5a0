"""Uses megatron-core's Mamba and gated delta net layers in place of attention.

On GPUs, these layers run the Triton kernels of `mamba_ssm` and `fla`. A process without a GPU
substitutes `ntp.uneven.model.recurrent_kernels`, so that models can be measured, checked and
sampled from without these packages.

Mamba also needs `causal-conv1d` on GPUs, and a delta net's output norm is never zero-centered. Both
have these limits:

- The TP degree cannot exceed `mamba_num_groups` or `linear_num_key_heads`.
- These models cannot use document masking, chat data or context parallelism.
- Some of their operations use float32, even in a float64 job.
- To match Megatron's weight decay, set `train.no_weight_decay: ["*norm*", "*bias", "*A_log",
  "*.D"]`, without `*.D` for gated delta nets.
"""

from __future__ import annotations

import sys
from functools import cache
from importlib import import_module
from typing import Any, Final

import torch
from torch import Tensor, nn

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.ntp.uneven.model import recurrent_kernels as kernels

DELTA_NET: Final = ("gated_delta_net", "gdn")
"""The values of `experimental_attention_variant` for gated delta nets. Newer versions of
megatron-core change the first to the second."""
_SSM: Final = "megatron.core.ssm"


def mamba(config: Any, layer_number: int, pg_collection: Any, **_unused: Any) -> nn.Module:
    """Build a MambaMixer that accepts the arguments of an attention module."""
    from megatron.core.ssm.mamba_mixer import MambaMixer, MambaMixerSubmodules
    from megatron.core.tensor_parallel import ColumnParallelLinear, RowParallelLinear

    parts = MambaMixerSubmodules(in_proj=ColumnParallelLinear, out_proj=RowParallelLinear)
    mixer: nn.Module = MambaMixer(
        config, parts, config.hidden_size, layer_number=layer_number, pg_collection=pg_collection
    )
    mixer.register_forward_pre_hook(lambda _, hidden, _others: (hidden, {}), with_kwargs=True)
    return mixer


def delta_net(config: Any, layer_number: int, pg_collection: Any, **_unused: Any) -> nn.Module:
    """Build a GatedDeltaNet. As in Qwen's models, its output norm is never zero-centered."""
    from megatron.core.ssm.gated_delta_net import GatedDeltaNet, GatedDeltaNetSubmodules
    from megatron.core.tensor_parallel import ColumnParallelLinear, RowParallelLinear

    parts = GatedDeltaNetSubmodules(ColumnParallelLinear, _OutputNorm, RowParallelLinear)
    mixer: nn.Module = GatedDeltaNet(config, parts, layer_number, pg_collection=pg_collection)
    return mixer


def delta_layers(config: Any) -> list[bool]:
    """Return, for each layer, whether it has a delta net. Raises ModelRefused."""
    every, layers = config.linear_attention_freq, config.num_layers
    if isinstance(every, int) and every > 0:
        return [(number + 1) % every != 0 for number in range(layers)]
    if not isinstance(every, list) or len(every) != layers:
        raise ModelRefused(
            f"linear_attention_freq is {every}, which is not valid. Give N for attention in every "
            f"Nth layer, or a list with 1 (delta net) or 0 (attention) for each of the {layers} "
            "layers."
        )
    return [bool(flag) for flag in every]


def provide_kernels(config: Any) -> None:
    """Let this model's recurrent layers run on the CPU, unless there is a GPU."""
    if torch.cuda.is_available():
        return
    if "M" in (config.hybrid_layer_pattern or ""):
        _mamba_on_cpu()
    if config.experimental_attention_variant in DELTA_NET:
        _delta_net_on_cpu()


class _OutputNorm(nn.RMSNorm):
    def __init__(self, hidden_size: int, eps: float, **_unused: Any) -> None:
        super().__init__(hidden_size, eps)


@cache
def _mamba_on_cpu() -> None:
    vars(import_module(f"{_SSM}.mamba_context_parallel")).update(HAVE_EINOPS=True)
    vars(import_module(f"{_SSM}.mamba_mixer")).update(
        HAVE_EINOPS=True,
        HAVE_MAMBA_SSM=True,
        ExtendedRMSNorm=kernels.RMSNorm,
        RMSNormGated=kernels.RMSNorm,
        mamba_split_conv1d_scan_combined=kernels.mamba_split_conv1d_scan_combined,
        rearrange=_rearranged,
    )


def _rearranged(x: Tensor, pattern: str) -> Tensor:
    """Replace the calls that MambaMixer makes to einops, which is a dependency of `mamba_ssm`."""
    if pattern == "d 1 w -> d w":
        return x.squeeze(1)
    assert pattern in ("l b d -> b l d", "b l d -> l b d"), f"The pattern {pattern} needs a GPU."
    return x.transpose(0, 1)


@cache
def _delta_net_on_cpu() -> None:
    # It is one module in older versions, and a package in newer ones.
    package = import_module(f"{_SSM}.gated_delta_net").__name__
    for name in filter(lambda name: name.startswith(package), list(sys.modules)):
        vars(sys.modules[name]).update(
            HAVE_FLA=True,
            causal_conv1d=kernels.causal_conv1d,
            causal_conv1d_fn=None,
            chunk_gated_delta_rule=kernels.chunk_gated_delta_rule,
            l2norm=kernels.l2norm,
        )

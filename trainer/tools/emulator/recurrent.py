"""Stands in for the Triton kernels with which Mamba and gated delta net layers train.

Megatron finds them as `mamba_ssm` and `fla` while it imports these layers, and nothing else does.
They are plain torch, for short sequences that are not packed, and autograd differentiates them.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.nn.modules.utils import _single

from everstep.trainer.tools.emulator.imports import after_import, before_import

Kernels = dict[str, list[Callable[..., object]]]
"""Functions and classes, by the name of the module that would have them."""


def _convolved(x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    """SiLU of the causal convolution of each channel of `x`, which is [batch, time, channels]."""
    padded = functional.pad(x.float(), (0, 0, weight.shape[1] - 1, 0))
    return functional.silu(_depthwise(padded, weight, bias))


def _depthwise(x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    length = x.shape[1] - weight.shape[1] + 1
    total = sum(x[:, at : at + length] * weight[:, at] for at in range(weight.shape[1]))
    assert isinstance(total, Tensor)
    return total if bias is None else total + bias


def _conv1d(
    input: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: int | tuple[int] = 1,
    padding: int | tuple[int] = 0,
    dilation: int | tuple[int] = 1,
    groups: int = 1,
) -> Tensor:
    """torch has a depthwise kernel of its own for CUDA, and none of that name for CPUs."""
    is_depthwise = input.is_cuda and 1 < groups == len(weight) == input.shape[1]
    if not (is_depthwise and _single(stride) == _single(dilation) == (1,)):
        return torch.conv1d(input, weight, bias, stride, padding, dilation, groups)
    padded = functional.pad(input.float(), _single(padding) * 2).transpose(1, 2)
    return _depthwise(padded, weight[:, 0], bias).transpose(1, 2).contiguous().to(input.dtype)


def mamba_split_conv1d_scan_combined(
    zxbcdt: Tensor,
    weight: Tensor,
    bias: Tensor | None,
    dt_bias: Tensor,
    rates: Tensor,
    *,
    headdim: int | None,
    ngroups: int,
    seq_idx: Tensor | None = None,
    **kwargs: Any,
) -> Tensor:
    """Mamba-2 in its quadratic form (Dao and Gu 2024), with the gate and without the norm."""
    assert seq_idx is None, "The emulator's Mamba takes no packed sequences."
    heads = len(rates)
    length = zxbcdt.shape[1]
    skip = kwargs["D"]
    inner = heads * (headdim or skip.shape[1])
    z, xbc, dt = zxbcdt.split([inner, len(weight), heads], -1)
    xbc = _convolved(xbc, weight, bias)
    x = xbc[..., :inner].unflatten(-1, (heads, -1))
    b, c = xbc[..., inner:].unflatten(-1, (2, ngroups, -1)).unbind(2)
    dt = functional.softplus(dt.float() + dt_bias)
    is_past = torch.ones(length, length, device=x.device).tril()
    decayed = (is_past @ (dt * rates)).transpose(1, 2)
    decay = (decayed[..., :, None] - decayed[..., None, :]).masked_fill(is_past == 0, -torch.inf)
    scores = torch.einsum("bign,bjgn->bgij", c, b)[:, :, None]
    scores = (scores * decay.exp().unflatten(1, (ngroups, -1))).flatten(1, 2)
    y: Tensor = torch.einsum("bhij,bjhp->bihp", scores, x * dt[..., None]) + x * skip.view(
        heads, -1
    )
    return (y.flatten(2) * functional.silu(z.float())).to(zxbcdt.dtype)


class RMSNorm(torch.nn.Module):
    """Normalizes each group of channels. In training, the gate is applied before it is called."""

    def __init__(
        self,
        size: int,
        eps: float,
        group_size: int,
        norm_before_gate: bool,
        device: torch.device,
        dtype: torch.dtype,
    ) -> None:
        super().__init__()
        self.eps = eps
        self.group_size = group_size
        self.norm_before_gate = norm_before_gate
        self.weight = torch.nn.Parameter(torch.ones(size, device=device, dtype=dtype))

    def forward(self, x: Tensor) -> Tensor:
        groups = x.float().unflatten(-1, (-1, self.group_size))
        normed: Tensor = groups * (groups.square().mean(-1, keepdim=True) + self.eps).rsqrt()
        return (normed.flatten(-2) * self.weight).to(x.dtype)


def causal_conv1d(
    x: Tensor,
    weight: Tensor,
    bias: Tensor | None,
    activation: str,
    cu_seqlens: Tensor | None = None,
    **_: object,
) -> tuple[Tensor, None]:
    assert cu_seqlens is None, "The emulator's gated delta net takes no packed sequences."
    assert activation in ("silu", "swish")
    return _convolved(x, weight, bias).to(x.dtype), None


def l2norm(x: Tensor, dim: int = -1, eps: float = 1e-6) -> Tensor:
    return (x * (x.float().square().sum(dim, keepdim=True) + eps).rsqrt()).to(x.dtype)


def chunk_gated_delta_rule(*args: Any, **kwargs: Any) -> Any:
    """Megatron has this one in plain torch, for its deterministic mode."""
    from megatron.core.ssm.gated_delta_net import torch_chunk_gated_delta_rule

    return torch_chunk_gated_delta_rule(*args, **kwargs)


def mamba_chunk_scan_combined(*_: object, **__: object) -> None:
    raise NotImplementedError("The emulator's Mamba has only the fused path of training.")


KERNELS: dict[str, Kernels] = {
    "megatron.core.ssm.mamba_mixer": {
        "mamba_ssm.ops.triton.layernorm_gated": [RMSNorm],
        "mamba_ssm.ops.triton.ssd_combined": [
            mamba_chunk_scan_combined,
            mamba_split_conv1d_scan_combined,
        ],
    },
    "megatron.core.ssm.gated_delta_net": {
        "fla.modules.convolution": [causal_conv1d],
        "fla.modules.l2norm": [l2norm],
        "fla.ops.gated_delta_rule": [chunk_gated_delta_rule],
    },
}
"""For each module of Megatron, the modules that it imports kernels from."""


def install() -> None:
    vars(functional).update(conv1d=_conv1d)
    for user, modules in KERNELS.items():
        before_import(user, partial(_provide, modules))
        after_import(user, partial(_withdraw, modules))


def _provide(modules: Kernels) -> None:
    for name, kernels in modules.items():
        sys.modules[name] = ModuleType(name)
        vars(sys.modules[name]).update({each.__name__: each for each in kernels})


def _withdraw(modules: Kernels, _user: ModuleType) -> None:
    for name in modules:
        del sys.modules[name]

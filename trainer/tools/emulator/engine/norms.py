"""LayerNorm and RMSNorm over the last dimension. RMSNorm is LayerNorm with no mean and no bias."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from everstep.trainer.tools.emulator.engine.enums import torch_dtype
from everstep.trainer.tools.emulator.engine.fp8 import output
from everstep.trainer.tools.emulator.engine.kernel import kernel, wide


@kernel
def layernorm_fwd(
    x: Tensor,
    gamma: Tensor,
    beta: Tensor | None,
    eps: float,
    out: Any,
    quantizer: Any,
    dtype: int,
    _sm_margin: object,
    zero_centered: bool,
) -> tuple[Any, Tensor, Tensor]:
    mean = _rows(x).mean(1)
    y, inverse_std = _scale(_rows(x) - mean[:, None], _gain(gamma, zero_centered), eps)
    y = y if beta is None else y + beta
    return output(y.view(x.shape), torch_dtype(dtype), quantizer, out), mean, inverse_std


@kernel
def layernorm_bwd(
    dy: Tensor,
    x: Tensor,
    mean: Tensor,
    inverse_std: Tensor,
    gamma: Tensor,
    _sm_margin: object,
    zero_centered: bool,
) -> tuple[Tensor, Tensor, Tensor]:
    dy = _rows(dy.reshape(x.shape))
    centered = _rows(x) - mean[:, None]
    dx, dgamma = _scale_backward(dy, centered, inverse_std, _gain(gamma, zero_centered))
    dx -= dx.mean(1, keepdim=True)
    return dx.view(x.shape).to(x.dtype), dgamma.to(gamma.dtype), dy.sum(0).to(gamma.dtype)


@kernel
def rmsnorm_fwd(
    x: Tensor,
    gamma: Tensor,
    eps: float,
    out: Any,
    quantizer: Any,
    dtype: int,
    _sm_margin: object,
    zero_centered: bool,
) -> tuple[Any, None, Tensor]:
    y, inverse_rms = _scale(_rows(x), _gain(gamma, zero_centered), eps)
    return output(y.view(x.shape), torch_dtype(dtype), quantizer, out), None, inverse_rms


@kernel
def rmsnorm_bwd(
    dy: Tensor,
    x: Tensor,
    inverse_rms: Tensor,
    gamma: Tensor,
    _sm_margin: object,
    zero_centered: bool,
) -> tuple[Tensor, Tensor]:
    dy = _rows(dy.reshape(x.shape))
    dx, dgamma = _scale_backward(dy, _rows(x), inverse_rms, _gain(gamma, zero_centered))
    return dx.view(x.shape).to(x.dtype), dgamma.to(gamma.dtype)


@kernel
def rmsnorm_bwd_add(
    dy: Tensor,
    x: Tensor,
    residual_grad: Tensor,
    inverse_rms: Tensor,
    gamma: Tensor,
    sm_margin: int,
    zero_centered: bool,
) -> tuple[Tensor, Tensor]:
    dx, dgamma = rmsnorm_bwd(dy, wide(x), inverse_rms, gamma, sm_margin, zero_centered)
    return (dx + residual_grad.reshape(x.shape)).to(x.dtype), dgamma


def _scale(rows: Tensor, gain: Tensor, eps: float) -> tuple[Tensor, Tensor]:
    factor = (rows.square().mean(1) + eps).rsqrt()
    return rows * factor[:, None] * gain, factor


def _scale_backward(
    dy: Tensor, rows: Tensor, factor: Tensor, gain: Tensor
) -> tuple[Tensor, Tensor]:
    normalized = rows * factor[:, None]
    inner = dy * gain
    parallel = normalized * (inner * normalized).mean(1, keepdim=True)
    return (inner - parallel) * factor[:, None], (dy * normalized).sum(0)


def _gain(gamma: Tensor, zero_centered: bool) -> Tensor:
    return wide(gamma) + 1 if zero_centered else wide(gamma)


def _rows(tensor: Tensor) -> Tensor:
    return wide(tensor).reshape(-1, tensor.shape[-1])

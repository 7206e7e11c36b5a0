"""LayerNorm and RMSNorm over the last dimension. RMSNorm is LayerNorm with no mean and no bias."""

from tests.emulator.engine.enums import torch_dtype
from tests.emulator.engine.fp8 import output
from tests.emulator.engine.kernel import kernel, wide


@kernel
def layernorm_fwd(x, gamma, beta, eps, out, quantizer, dtype, _sm_margin, zero_centered):
    mean = _rows(x).mean(1)
    y, inverse_std = _scale(_rows(x) - mean[:, None], _gain(gamma, zero_centered), eps)
    y = y if beta is None else y + beta
    return output(y.view(x.shape), torch_dtype(dtype), quantizer, out), mean, inverse_std


@kernel
def layernorm_bwd(dy, x, mean, inverse_std, gamma, _sm_margin, zero_centered):
    dy, centered = _rows(dy.reshape(x.shape)), _rows(x) - mean[:, None]
    dx, dgamma = _scale_backward(dy, centered, inverse_std, _gain(gamma, zero_centered))
    dx -= dx.mean(1, keepdim=True)
    return dx.view(x.shape).to(x.dtype), dgamma.to(gamma.dtype), dy.sum(0).to(gamma.dtype)


@kernel
def rmsnorm_fwd(x, gamma, eps, out, quantizer, dtype, _sm_margin, zero_centered):
    y, inverse_rms = _scale(_rows(x), _gain(gamma, zero_centered), eps)
    return output(y.view(x.shape), torch_dtype(dtype), quantizer, out), None, inverse_rms


@kernel
def rmsnorm_bwd(dy, x, inverse_rms, gamma, _sm_margin, zero_centered):
    dy = _rows(dy.reshape(x.shape))
    dx, dgamma = _scale_backward(dy, _rows(x), inverse_rms, _gain(gamma, zero_centered))
    return dx.view(x.shape).to(x.dtype), dgamma.to(gamma.dtype)


@kernel
def rmsnorm_bwd_add(dy, x, residual_grad, inverse_rms, gamma, sm_margin, zero_centered):
    dx, dgamma = rmsnorm_bwd(dy, wide(x), inverse_rms, gamma, sm_margin, zero_centered)
    return (dx + residual_grad.reshape(x.shape)).to(x.dtype), dgamma


def _scale(rows, gain, eps):
    factor = (rows.square().mean(1) + eps).rsqrt()
    return rows * factor[:, None] * gain, factor


def _scale_backward(dy, rows, factor, gain):
    normalized, inner = rows * factor[:, None], dy * gain
    parallel = normalized * (inner * normalized).mean(1, keepdim=True)
    return (inner - parallel) * factor[:, None], (dy * normalized).sum(0)


def _gain(gamma, zero_centered):
    return wide(gamma) + 1 if zero_centered else wide(gamma)


def _rows(tensor):
    return wide(tensor).reshape(-1, tensor.shape[-1])

"""Plain torch versions of the Triton kernels of Mamba and gated delta net layers, for CPUs.

The functions have the names and arguments of the kernels in `mamba_ssm` and `fla`, as far as
megatron-core uses them to train on unpacked sequences. Autograd provides their gradients.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional


def mamba_split_conv1d_scan_combined(
    projected: Tensor,
    weight: Tensor,
    bias: Tensor | None,
    dt_bias: Tensor,
    rates: Tensor,
    *,
    chunk_size: int,
    ngroups: int,
    seq_idx: Tensor | None = None,
    **named: Any,
) -> Tensor:
    """Compute Mamba-2 with its gate and without its norm.

    The computation is quadratic within a chunk, and recurrent between chunks (Dao and Gu 2024).
    `projected` is ``[batch, time, channels of z, x, B, C and dt]``.
    """
    assert seq_idx is None, "These kernels take no packed sequences."
    heads, wide = len(rates), _widened(projected)
    inner = projected.shape[-1] - len(weight) - heads
    gate, mixed, steps = wide.split([inner, len(weight), heads], -1)
    mixed = _convolved(mixed, weight, bias)
    # [batch, time, groups, heads of a group or 1, channels]
    x = mixed[..., :inner].unflatten(-1, (ngroups, heads // ngroups, -1))
    b, c = mixed[..., inner:].unflatten(-1, (2, ngroups, 1, -1)).unbind(2)
    steps = functional.softplus(steps + dt_bias).unflatten(-1, (ngroups, -1, 1))
    series = (x * steps, b, c, steps * rates.view(ngroups, -1, 1))
    state, outputs = x.new_zeros(1, 1, 1, b.shape[-1], x.shape[-1]), []
    for values, keys, queries, logs in zip(
        *(tensor.movedim(1, -2).split(chunk_size, -2) for tensor in series), strict=True
    ):
        is_past = x.new_ones(logs.shape[-2], logs.shape[-2]).tril()
        # Unlike cumsum, this matmul has a deterministic kernel on every device.
        decayed = is_past @ logs
        decay = (decayed - decayed.mT).masked_fill(is_past == 0, -torch.inf).exp()
        outputs.append((queries @ keys.mT * decay) @ values + queries @ state * decayed.exp())
        last = decayed[..., -1:, :]
        state = state * last.exp() + keys.mT @ (values * (last - decayed).exp())
    y = torch.cat(outputs, -2).movedim(-2, 1) + x * named["D"].view(ngroups, heads // ngroups, -1)
    gated: Tensor = y.flatten(2) * functional.silu(gate)
    return gated.to(projected.dtype)


class RMSNorm(nn.Module):
    """An RMSNorm over each group of channels. In training, the caller applies the gate first."""

    def __init__(
        self, size: int, eps: float, group_size: int, norm_before_gate: bool, **place: Any
    ) -> None:
        super().__init__()
        self.eps, self.group_size, self.norm_before_gate = eps, group_size, norm_before_gate
        self.weight = nn.Parameter(torch.ones(size, **place))

    def forward(self, x: Tensor) -> Tensor:
        """Normalize `x`, whose last dimension has the channels."""
        groups = _widened(x).unflatten(-1, (-1, self.group_size))
        normed: Tensor = groups * (groups.square().mean(-1, keepdim=True) + self.eps).rsqrt()
        return (normed.flatten(-2) * self.weight).to(x.dtype)


def causal_conv1d(
    x: Tensor, weight: Tensor, bias: Tensor | None, activation: str, **named: Any
) -> tuple[Tensor, None]:
    """Apply a per-channel causal convolution and SiLU to `x`, ``[batch, time, channels]``."""
    assert named.get("cu_seqlens") is None, "These kernels take no packed sequences."
    assert activation in ("silu", "swish")
    return _convolved(_widened(x), weight, bias).to(x.dtype), None


def l2norm(x: Tensor, dim: int = -1, eps: float = 1e-6) -> Tensor:
    """Divide `x` by its L2 norm along `dim`."""
    return (x * (_widened(x).square().sum(dim, keepdim=True) + eps).rsqrt()).to(x.dtype)


def chunk_gated_delta_rule(*given: Any, **named: Any) -> Any:
    """Call the plain torch version that megatron-core has for its deterministic mode."""
    from megatron.core.ssm.gated_delta_net import torch_chunk_gated_delta_rule

    return torch_chunk_gated_delta_rule(*given, **named)


def _convolved(x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    length, taps = x.shape[1], weight.shape[1]
    padded = functional.pad(x, (0, 0, taps - 1, 0))
    total = padded[:, :length] * weight[:, 0]
    for at in range(1, taps):
        total = total + padded[:, at : at + length] * weight[:, at]
    return functional.silu(total if bias is None else total + bias)


def _widened(x: Tensor) -> Tensor:
    return x.to(torch.promote_types(x.dtype, torch.float32))

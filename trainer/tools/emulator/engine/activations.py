"""Activation functions. A gated one multiplies the activated first half by the second half."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from everstep.trainer.tools.emulator.engine.fp8 import output
from everstep.trainer.tools.emulator.engine.kernel import kernel, wide


def _plain(
    function: Callable[..., Tensor], derivative: Callable[..., Tensor]
) -> tuple[Callable[..., Any], Callable[..., Any]]:
    """The forward and backward kernels of an activation."""

    def activation(x: Tensor, quantizer: Any) -> Any:
        return output(function(wide(x)), x.dtype, quantizer)

    def activation_backward(dy: Tensor, x: Tensor, quantizer: Any) -> Any:
        return output(derivative(wide(dy).reshape(x.shape), wide(x)), x.dtype, quantizer)

    return kernel(activation), kernel(activation_backward)


def _gated(
    function: Callable[..., Tensor], derivative: Callable[..., Tensor]
) -> tuple[Callable[..., Any], Callable[..., Any]]:
    def gated_activation(x: Tensor, quantizer: Any) -> Any:
        gate, linear = wide(x).chunk(2, -1)
        return output(function(gate) * linear, x.dtype, quantizer)

    def gated_activation_backward(dy: Tensor, x: Tensor, quantizer: Any) -> Any:
        gate, linear = wide(x).chunk(2, -1)
        dy = wide(dy).reshape(gate.shape)
        dx = torch.cat([derivative(dy * linear, gate), dy * function(gate)], -1)
        return output(dx, x.dtype, quantizer)

    return kernel(gated_activation), kernel(gated_activation_backward)


_GELU = (
    functools.partial(functional.gelu, approximate="tanh"),
    functools.partial(torch.ops.aten.gelu_backward, approximate="tanh"),
)
_SILU = functional.silu, torch.ops.aten.silu_backward
_RELU = torch.relu, lambda dy, x: dy * (x > 0)
_SQUARED_RELU = lambda x: x.relu().square(), lambda dy, x: 2 * dy * x.relu()

gelu, dgelu = _plain(*_GELU)
silu, dsilu = _plain(*_SILU)
relu, drelu = _plain(*_RELU)
srelu, dsrelu = _plain(*_SQUARED_RELU)
geglu, dgeglu = _gated(*_GELU)
swiglu, dswiglu = _gated(*_SILU)
reglu, dreglu = _gated(*_RELU)
sreglu, dsreglu = _gated(*_SQUARED_RELU)

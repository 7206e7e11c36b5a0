"""Single and grouped matmuls with cuBLAS's epilogues.

cuBLAS stores matrices by columns, so its product of A and B is `B @ A` in torch's terms.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from everstep.trainer.tools.emulator.engine import absent, fp8
from everstep.trainer.tools.emulator.engine.enums import torch_dtype
from everstep.trainer.tools.emulator.engine.kernel import kernel, store, wide


@kernel
def generic_gemm(
    a: Any,
    transpose_a: bool,
    b: Any,
    transpose_b: bool,
    out: Any,
    quantizer: Any,
    out_dtype: int | None,
    bias: Tensor | None,
    _bias_dtype: object,
    gelu: bool,
    gelu_input: Any,
    is_backward: bool,
    _workspace: object,
    _workspace_size: object,
    accumulate: bool,
    _split_accumulator: object,
    *,
    comm_overlap: object = None,
    alpha: float = 1.0,
    beta: float | None = None,
    **_overlap_options: object,
) -> tuple[Any, Tensor | None, Tensor | None, None]:
    """In the backward pass, a `bias` only asks for its gradient, and `gelu` for its derivative."""
    a, b = _operands(a, transpose_a, b, transpose_b)
    if comm_overlap is not None:
        absent.refuse("Userbuffers")
    if out is not None:
        dtype = out.dtype
    else:
        dtype = a.dtype if out_dtype is None else torch_dtype(out_dtype)

    result = _product(a, transpose_a, b, transpose_b) * alpha
    if accumulate:
        result += out.view_as(result) * (1.0 if beta is None else beta)
    bias_grad = None
    if bias is not None and is_backward:
        bias_grad = _rows(b).sum(0).to(dtype)
    elif bias is not None:
        result += bias
    if gelu and is_backward:
        before = wide(gelu_input).view_as(result)
        result = torch.ops.aten.gelu_backward(result, before, approximate="tanh")
    elif gelu:
        gelu_input = result.to(dtype)
        result = functional.gelu(result, approximate="tanh")

    return fp8.output(result, dtype, quantizer, out), bias_grad, gelu_input, None


@kernel
def te_general_grouped_gemm(
    all_a: Sequence[Any],
    transpose_a: bool,
    all_b: Sequence[Any],
    transpose_b: bool,
    outs: Sequence[Tensor],
    _out_dtype: object,
    row_counts: Sequence[int],
    biases: Sequence[Tensor],
    _bias_dtype: object,
    single_output: bool,
    gelu_inputs: Sequence[Tensor],
    is_backward: bool,
    _workspaces: object,
    _workspace_size: object,
    accumulate: bool,
    _split_accumulator: object,
    _sm_count: object,
) -> Sequence[Tensor]:
    """An empty tensor stands for no bias. In the backward pass, `biases` receive the gradients."""
    if any(each.numel() for each in gelu_inputs):
        absent.refuse("GELU epilogue in te_general_grouped_gemm")
    if single_output:
        outs = outs[0].view(-1, outs[0].shape[-1]).split(list(row_counts))
    for a, b, out, bias in zip(all_a, all_b, outs, biases, strict=True):
        a, b = _operands(a, transpose_a, b, transpose_b)
        result = _product(a, transpose_a, b, transpose_b)
        if accumulate:
            result += out.view_as(result)
        if bias.numel() and is_backward:
            store(bias, _rows(b).sum(0))
        elif bias.numel():
            result += bias
        store(out, result)
    return biases


def _operands(a: Any, transpose_a: bool, b: Any, transpose_b: bool) -> tuple[Tensor, Tensor]:
    """Return plain tensors. FP8 is read from the bytes that run along the inner dimension."""
    if fp8.is_quantized(a) != fp8.is_quantized(b):
        raise RuntimeError("cuBLAS cannot multiply an FP8 matrix by one of another type.")
    if not fp8.is_quantized(a):
        return a, b
    a = fp8.values(a, columnwise=not transpose_a)
    b = fp8.values(b, columnwise=transpose_b)
    if (inner := _rows(a).shape[transpose_a]) % 16:
        raise RuntimeError(f"An FP8 matmul's inner dimension is {inner}, not a multiple of 16.")
    return a, b


def _product(a: Tensor, transpose_a: bool, b: Tensor, transpose_b: bool) -> Tensor:
    if a.dtype != b.dtype:
        raise RuntimeError(f"cuBLAS cannot multiply {a.dtype} by {b.dtype}.")
    right = _rows(a).T if transpose_a else _rows(a)
    if transpose_b:
        return _rows(b).T @ right
    return (_rows(b) @ right).view(*b.shape[:-1], right.shape[1])


def _rows(tensor: Tensor) -> Tensor:
    return wide(tensor).reshape(math.prod(tensor.shape[:-1]), tensor.shape[-1])

"""Single and grouped matmuls with cuBLAS's epilogues.

cuBLAS stores matrices by columns, so its product of A and B is `B @ A` in torch's terms.
"""

import math

import torch
from torch.nn import functional

from tests.emulator.engine import absent, fp8
from tests.emulator.engine.enums import torch_dtype
from tests.emulator.engine.kernel import kernel, store, wide


@kernel
def generic_gemm(
    a, transpose_a, b, transpose_b, out, quantizer, out_dtype, bias, _bias_dtype, gelu, gelu_input,
    is_backward, _workspace, _workspace_size, accumulate, _split_accumulator,
    *, comm_overlap=None, alpha=1.0, beta=None, **_overlap_options,
):  # fmt: skip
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
        gelu_input, result = result.to(dtype), functional.gelu(result, approximate="tanh")

    return fp8.output(result, dtype, quantizer, out), bias_grad, gelu_input, None


@kernel
def te_general_grouped_gemm(
    all_a, transpose_a, all_b, transpose_b, outs, _out_dtype, row_counts, biases, _bias_dtype,
    single_output, gelu_inputs, is_backward, _workspaces, _workspace_size, accumulate,
    _split_accumulator, _sm_count,
):  # fmt: skip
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


def _operands(a, transpose_a, b, transpose_b):
    """Return plain tensors. FP8 is read from the bytes that run along the inner dimension."""
    if fp8.is_quantized(a) != fp8.is_quantized(b):
        raise RuntimeError("cuBLAS cannot multiply an FP8 matrix by one of another type.")
    if not fp8.is_quantized(a):
        return a, b
    a, b = fp8.values(a, columnwise=not transpose_a), fp8.values(b, columnwise=transpose_b)
    if (inner := _rows(a).shape[transpose_a]) % 16:
        raise RuntimeError(f"An FP8 matmul's inner dimension is {inner}, not a multiple of 16.")
    return a, b


def _product(a, transpose_a, b, transpose_b):
    if a.dtype != b.dtype:
        raise RuntimeError(f"cuBLAS cannot multiply {a.dtype} by {b.dtype}.")
    right = _rows(a).T if transpose_a else _rows(a)
    if transpose_b:
        return _rows(b).T @ right
    return (_rows(b) @ right).view(*b.shape[:-1], right.shape[1])


def _rows(tensor):
    return wide(tensor).reshape(math.prod(tensor.shape[:-1]), tensor.shape[-1])

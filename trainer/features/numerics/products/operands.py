"""Reads an operand of Transformer Engine's products from the very bytes that cuBLAS reads.

An FP8 tensor may have two copies, with different scales or even different ages, and `dequantize`
need not choose the kernel's. A misread operand would blame a healthy GPU, so each function returns
None for whatever it does not know exactly.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from everstep.trainer.hooks.installation import BLACKWELL

BLOCK: Final = 128
_MX_BLOCK: Final = 32
_FP8_TYPES: Final = {"kFloat8E4M3": torch.float8_e4m3fn, "kFloat8E5M2": torch.float8_e5m2}


class Operand(NamedTuple):
    """A matrix whose rows run along the product's inner dimension."""

    data: Tensor
    scales: Tensor | None = None
    """For FP8, each row's factors, as floats or as exponents with a bias."""
    width: int = 0
    """The number of consecutive elements that share a factor."""

    def values(self, rows: slice) -> Tensor:
        """Return some rows in a 16-bit type, to which FP8 is scaled and rounded."""
        if self.scales is None:
            return self.data[rows]
        values, scales = self.data[rows].to(torch.bfloat16), self.scales[rows]
        if scales.dtype is torch.uint8:
            scales = (scales.int() << 23).view(torch.float32)
        blocks, rest = divmod(values.shape[1], self.width)
        whole = values[:, : blocks * self.width]
        whole.unflatten(1, (blocks, self.width)).mul_(scales[:, :blocks, None])
        if rest:
            values[:, -rest:].mul_(scales[:, blocks, None])
        return values


def is_plain(tensor: Any) -> bool:
    """Return whether torch sees the same values in `tensor` as a kernel that gets its address."""
    return type(tensor) in (Tensor, torch.nn.Parameter) and tensor.is_contiguous()


def operand_of(tensor: Any, *, by_columns: bool) -> Operand | None:
    """Return `tensor` as an operand whose inner dimension runs along its rows or its columns."""
    if is_plain(tensor):
        if tensor.dtype not in (torch.bfloat16, torch.float16) or tensor.dim() < 2:
            return None
        matrix = tensor.flatten(0, -2)
        return Operand(matrix.T if by_columns else matrix)
    read = _READERS.get(type(tensor).__name__.removesuffix("Base").removesuffix("Storage"))
    if read is None or not type(tensor).__module__.startswith("transformer_engine."):
        return None
    return read(tensor, by_columns)


def _with_one_scale(tensor: Any, by_columns: bool) -> Operand | None:
    data, transpose = tensor._data, None if tensor._transpose_invalid else tensor._transpose
    if data is not None and transpose is not None:
        # Hopper reads the copy that runs along the inner dimension. Later GPUs differ in that.
        if by_columns and torch.cuda.get_device_capability()[0] >= BLACKWELL:
            return None
        data = None if by_columns else data
    is_transposed = data is None
    matrix = _matrix(tensor, transpose if is_transposed else data, is_transposed)
    scale = tensor._scale_inv
    if matrix is None or not _is_like(scale.view(-1), torch.float32, 1):
        return None
    matrix = matrix if is_transposed == by_columns else matrix.T
    return Operand(matrix, scale.view(1, 1).expand(len(matrix), 1), matrix.shape[1])


def _with_block_scales(tensor: Any, by_columns: bool) -> Operand | None:
    data, scales = _copy_of(tensor, by_columns)
    if (matrix := _matrix(tensor, data, is_transposed=by_columns)) is None:
        return None
    rows, blocks = len(matrix), -(-matrix.shape[1] // BLOCK)
    if not tensor._is_2D_scaled:
        fits = _is_like(scales, torch.float32, blocks, _padded(rows, 4))
        return Operand(matrix, scales.T[:rows], BLOCK) if fits else None
    fits = _is_like(scales, torch.float32, -(-rows // BLOCK), _padded(blocks, 4))
    return Operand(matrix, scales.repeat_interleave(BLOCK, 0)[:rows], BLOCK) if fits else None


def _with_mx_scales(tensor: Any, by_columns: bool) -> Operand | None:
    data, scales = _copy_of(tensor, by_columns)
    if (matrix := _matrix(tensor, data, is_transposed=False)) is None:
        return None
    matrix = matrix.T if by_columns else matrix
    shape = _padded(len(matrix), BLOCK), _padded(matrix.shape[1], BLOCK) // _MX_BLOCK
    if not _is_like(scales, torch.uint8, *(shape[::-1] if by_columns else shape)):
        return None
    if getattr(tensor, "_with_gemm_swizzled_scales", False):
        # cuBLAS wants tiles of 128 rows and 4 blocks, in which the four quarters are interleaved.
        tiles = scales.view(shape[0] // BLOCK, shape[1] // 4, 32, 4, 4)
        scales = tiles.transpose(1, 3).reshape(shape)
    elif by_columns:
        scales = scales.T
    return Operand(matrix, scales[: len(matrix)], _MX_BLOCK)


_READERS: Final = {
    "Float8Tensor": _with_one_scale,
    "Float8BlockwiseQTensor": _with_block_scales,
    "MXFP8Tensor": _with_mx_scales,
}


def _copy_of(tensor: Any, by_columns: bool) -> tuple[Any, Any]:
    if by_columns:
        return tensor._columnwise_data, tensor._columnwise_scale_inv
    return tensor._rowwise_data, tensor._rowwise_scale_inv


def _matrix(tensor: Any, data: Any, is_transposed: bool) -> Tensor | None:
    dtype = _FP8_TYPES.get(tensor._fp8_dtype.name)
    if dtype is None or not is_plain(data) or data.dim() < 2 or data.itemsize != 1:
        return None
    matrix: Tensor = data.flatten(1) if is_transposed else data.flatten(0, -2)
    return matrix.view(dtype)


def _is_like(scales: Any, dtype: torch.dtype, *shape: int) -> bool:
    return is_plain(scales) and scales.dtype is dtype and scales.shape == shape


def _padded(count: int, multiple: int) -> int:
    return count + -count % multiple

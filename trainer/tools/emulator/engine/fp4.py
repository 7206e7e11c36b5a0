"""Casts to and from NVFP4: two E2M1 values in a byte, an E4M3 scale for every 16, and one amax.

The column-wise bytes are transposed. Gradients are rounded to the nearest value, where a real GPU
rounds them stochastically, and scales are never swizzled.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from everstep.trainer.tools.emulator.engine import absent
from everstep.trainer.tools.emulator.engine.kernel import kernel, store

BLOCK = 16
LARGEST = 6.0
LARGEST_SCALE = 448.0
USAGES = "rowwise", "columnwise"


def is_fp4(value: object) -> bool:
    """Return whether this is a tensor or a quantizer of NVFP4."""
    return type(value).__name__.startswith("NVFP4")


def empty(quantizer: Any, shape: Sequence[int], dtype: torch.dtype, device: torch.device) -> Any:
    if quantizer.row_scaled_nvfp4 or quantizer.nvfp4_use_4over6:
        absent.refuse("variants of NVFP4")
    described = quantizer.storage_metadata(dtype)
    named = described["nontensor_kwargs"] | {"with_gemm_swizzled_scales": False}
    named |= {name.lstrip("_"): None for usage in USAGES for name in _names(usage)}
    if not quantizer.internal:
        named |= {"shape": shape, "dtype": dtype, "device": device}
    tensor = described["cls"](**named)
    allocate(tensor, quantizer, shape, device)
    return tensor


def allocate(tensor: Any, quantizer: Any, shape: Sequence[int], device: torch.device) -> None:
    """Give the tensor the buffers that the quantizer fills, and drop its others."""
    filled = quantizer.inner_tensor_specs(shape)
    for name in (name for usage in USAGES for name in _names(usage)):
        if name not in filled:
            setattr(tensor, name, None)
        elif getattr(tensor, name) is None:
            size, dtype = filled[name]
            setattr(tensor, name, torch.empty(size, dtype=dtype, device=device))


def cast(rows: Tensor, quantizer: Any, out: Any) -> None:
    for usage, matrix in zip(USAGES, (rows.float(), rows.float().T), strict=True):
        data, scales, amax = (getattr(out, name) for name in _names(usage))
        if data is None or not data.numel():
            continue
        if usage == "columnwise" and quantizer.with_rht:
            # The Hadamard transforms of a weight gradient's two factors cancel.
            matrix = (matrix.unflatten(1, (-1, BLOCK)) @ quantizer.rht_matrix.float()).flatten(1)
        store(amax, matrix.abs().amax())
        if quantizer.with_amax_reduction:
            group = quantizer._canonicalized_amax_reduction_group()
            torch.distributed.all_reduce(amax, torch.distributed.ReduceOp.MAX, group)
        height = BLOCK if quantizer.with_2d_quantization else 1
        of_blocks = _block_scales(_block_amax(matrix, height), amax)
        _store_scales(scales, of_blocks.repeat_interleave(height, 0))
        store(data, _encode(matrix, _spread(of_blocks, height) / _global_scale(amax)))


def values(tensor: Any, usage: str) -> Tensor:
    """Return a tensor in float32, as the bytes of one usage have it."""
    data, scales, amax = (getattr(tensor, name) for name in _names(usage))
    if data is None:
        raise RuntimeError(f"The NVFP4 tensor has no {usage} data.")
    codes = _unpack(data)
    matrix = codes.reshape(math.prod(codes.shape[:-1]), codes.shape[-1])
    level = (matrix % 8).float()
    size = torch.where(level <= 4, level / 2, torch.where(level == 7, LARGEST, level - 2))
    of_blocks = scales[: len(matrix), : matrix.shape[1] // BLOCK].view(torch.float8_e4m3fn).float()
    result = torch.where(matrix < 8, size, -size) * _spread(of_blocks, 1) / _global_scale(amax)
    return result.view(codes.shape) if usage == "rowwise" else result.T.contiguous()


def pad_scales(scales: Tensor) -> Tensor:
    """Give the scales that sequence parallelism has gathered the shape that cuBLAS needs."""
    return functional.pad(scales, (0, -scales.shape[1] % 4, 0, -len(scales) % 128))


# The distributed optimizer casts its shard of each weight, in blocks of 16 by 16.


@kernel
def nvfp4_multi_tensor_compute_partial_amax(
    shards: Sequence[Tensor],
    blocks: Sequence[Tensor],
    totals: Sequence[Tensor],
    heights: Sequence[int],
    widths: Sequence[int],
    starts: Sequence[int],
    _block: object,
) -> None:
    for shard, of_blocks, total, height, width, start in zip(
        shards, blocks, totals, heights, widths, starts, strict=True
    ):
        whole = functional.pad(shard.flatten(), (start, height * width - start - shard.numel()))
        store(total, store(of_blocks, _block_amax(whole.view(height, width), BLOCK)).amax())


@kernel
def nvfp4_compute_global_scale(amax: Tensor, scale: Tensor, **_dtype: object) -> None:
    store(scale, _global_scale(amax))


@kernel
def nvfp4_multi_tensor_fused_scale(
    blocks: Sequence[Tensor],
    totals: Sequence[Tensor],
    wide_scales: Sequence[Tensor],
    scales: Sequence[Tensor],
    amaxes: Sequence[Tensor],
    *_sizes: object,
    **_dtype: object,
) -> None:
    for of_blocks, total, wide, narrow, amax in zip(
        blocks, totals, wide_scales, scales, amaxes, strict=True
    ):
        store(wide, _block_scales(of_blocks, store(amax, total)))
        _store_scales(narrow, wide.repeat_interleave(BLOCK, 0))


@kernel
def nvfp4_multi_tensor_2d_partial_cast(
    shards: Sequence[Tensor],
    outs: Sequence[Tensor],
    scales: Sequence[Tensor],
    totals: Sequence[Tensor],
    _h: object,
    _w: object,
    starts: Sequence[int],
    *_: object,
    **_dtype: object,
) -> None:
    for shard, out, of_blocks, total, start in zip(
        shards, outs, scales, totals, starts, strict=True
    ):
        steps = _spread(of_blocks, BLOCK).flatten()[start : start + shard.numel()] / total
        store(out, _encode(shard.flatten().float(), steps))


@kernel
def nvfp4_data_transpose(data: Tensor, out: Tensor | None = None) -> Tensor:
    transposed = _pack(_unpack(data).T).contiguous()
    return transposed if out is None else store(out, transposed)


@kernel
def nvfp4_2d_scale_transpose(
    scales: Tensor, out: Tensor, block_rows: int, block_columns: int
) -> None:
    transposed = scales[::BLOCK][:block_rows, :block_columns].T.repeat_interleave(BLOCK, 0)
    store(out[: len(transposed), :block_rows], transposed)


@kernel
def nvfp4_2d_multi_tensor_transpose(*lists: Sequence[Any]) -> None:
    for data, data_out, scales, scales_out, height, width in zip(*lists, strict=True):
        nvfp4_data_transpose(data, data_out)
        nvfp4_2d_scale_transpose(scales, scales_out, height // BLOCK, width // BLOCK)


def _names(usage: str) -> tuple[str, str, str]:
    return f"_{usage}_data", f"_{usage}_scale_inv", f"_amax_{usage}"


def _global_scale(amax: Tensor) -> Tensor:
    return torch.where(amax > 0, LARGEST * LARGEST_SCALE / amax, 1.0)


def _block_amax(matrix: Tensor, height: int) -> Tensor:
    blocks: Tensor = matrix.float().abs().unflatten(1, (-1, BLOCK)).unflatten(0, (-1, height))
    return blocks.amax((1, 3))


def _block_scales(of_blocks: Tensor, amax: Tensor) -> Tensor:
    exact = (of_blocks / LARGEST * _global_scale(amax)).clamp(max=LARGEST_SCALE)
    return exact.to(torch.float8_e4m3fn).float()


def _store_scales(padded: Tensor, scales: Tensor) -> None:
    bits = scales.to(torch.float8_e4m3fn).view(torch.uint8)
    store(padded[: len(bits), : bits.shape[1]], bits)


def _spread(of_blocks: Tensor, height: int) -> Tensor:
    return of_blocks.repeat_interleave(height, 0).repeat_interleave(BLOCK, 1)


def _encode(x: Tensor, steps: Tensor) -> Tensor:
    """The eight levels are 0, 0.5, 1, 1.5, 2, 3, 4 and 6 `steps`. A tie goes to the even one."""
    size = torch.where(steps > 0, x.abs() / steps, 0.0).clamp(max=LARGEST)
    level = torch.minimum(torch.minimum(2 * size, size + 2), size / 2 + 4).round()
    return _pack((level + 8 * (x < 0)).to(torch.uint8))


def _pack(codes: Tensor) -> Tensor:
    return codes[..., ::2] + 16 * codes[..., 1::2]


def _unpack(data: Tensor) -> Tensor:
    return torch.stack([data % 16, data // 16], -1).flatten(-2)

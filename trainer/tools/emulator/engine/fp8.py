"""Casts to and from FP8 with delayed, current, blockwise and MX scaling, in torch's float8 types.

The emulated GPU is a Hopper, whose FP8 matmuls cannot transpose. So an FP8 tensor has row-wise
bytes, transposed (column-wise) bytes, or both. A matmul reads the ones that cuBLAS would read, and
a stale transpose gives a wrong result here too. MXFP8, which needs a Blackwell on real GPUs, casts
its column-wise bytes separately, and does not transpose them.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from importlib import import_module
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from everstep.trainer.tools.emulator.engine import absent, fp4
from everstep.trainer.tools.emulator.engine.enums import torch_dtype
from everstep.trainer.tools.emulator.engine.kernel import kernel, store

DELAYED = "Float8Quantizer"
CURRENT = "Float8CurrentScalingQuantizer"
BLOCKWISE = "Float8BlockQuantizer"
BLOCK = 128
MX = "MXFP8Quantizer"
MX_BLOCK = 32


@kernel
def create_empty_quantized_tensor(
    quantizer: Any,
    shape: Sequence[int],
    dtype: torch.dtype,
    device: torch.device,
    _pin_memory: object = False,
) -> Any:
    classes = import_module("transformer_engine.pytorch.tensor")
    if fp4.is_fp4(quantizer):
        return fp4.empty(quantizer, shape, dtype, device)
    named = {"fp8_dtype": quantizer.dtype, "quantizer": quantizer, "fake_dtype": dtype}
    if _recipe(quantizer) == BLOCKWISE:
        internal = classes.Float8BlockwiseQTensorStorage
        public = classes.Float8BlockwiseQTensor
        named |= {name.lstrip("_"): None for name in _buffers(quantizer, shape)}
        named["is_2D_scaled"] = quantizer.block_scaling_dim == 2
    elif _recipe(quantizer) == MX:
        internal = classes.MXFP8TensorStorage
        public = classes.MXFP8Tensor
        named |= {name.lstrip("_"): None for name in _buffers(quantizer, shape)}
        named["with_gemm_swizzled_scales"] = False
    else:
        internal = classes.Float8TensorStorage
        public = classes.Float8Tensor
        inverse = torch.empty(1, dtype=torch.float32, device=device)
        if _recipe(quantizer) == DELAYED:
            store(inverse, quantizer.scale.reciprocal())
        named |= {"data": None, "fp8_scale_inv": inverse}
    if quantizer.internal:
        empty = internal(**named)
    else:
        empty = public(shape=shape, dtype=dtype, device=device, **named)
    _allocate(empty, quantizer, shape, device)
    return empty


@kernel
def quantize(x: Tensor, quantizer: Any, out: Any = None, skip: Any = None) -> Any:
    """In a CUDA graph, the tensor `skip` says whether `out` keeps the values of an earlier cast."""
    held = () if skip is None else (*vars(out).values(), getattr(quantizer, "amax", None))
    before = [(it, it.clone()) for it in held if type(it) is torch.Tensor]
    out = output(x.dequantize() if is_quantized(x) else x, x.dtype, quantizer, out)
    for tensor, old in before:
        store(tensor, torch.where(skip == 1, old, tensor))
    return out


@kernel
def split_quantize(
    x: Tensor, row_counts: Sequence[int], quantizers: Sequence[Any], **_allocation: object
) -> list[Any]:
    return [quantize(*pair) for pair in zip(x.split(list(row_counts)), quantizers, strict=True)]


@kernel
def bgrad_quantize(dy: Tensor, quantizer: Any) -> tuple[Tensor, Any]:
    return _rows(dy).float().sum(0).to(dy.dtype), quantize(dy, quantizer)


@kernel
def dequantize(tensor: Any, dtype: int) -> Tensor:
    return values(tensor).to(torch_dtype(dtype))


@kernel
def fp8_transpose(data: Tensor, _dtype: object, out: Tensor | None = None) -> Tensor:
    if out is None:
        out = data.new_empty(data.shape[-1], *data.shape[:-1])
    return store(out, _rows(data).T)


@kernel
def swap_first_dims(tensor: Tensor, out: Tensor | None = None) -> Tensor:
    swapped = tensor.transpose(0, 1)
    return store(tensor.new_empty(swapped.shape) if out is None else out, swapped)


@kernel
def fused_multi_row_padding(
    source: Tensor, target: Tensor, source_counts: Sequence[int], target_counts: Sequence[int]
) -> None:
    """Pad each expert's rows with zeros, or cut the padding off."""
    parts = zip(source.split(list(source_counts)), target_counts, strict=True)
    store(target, torch.cat([functional.pad(x, (0, 0, 0, rows - len(x))) for x, rows in parts]))


fused_multi_row_unpadding = fused_multi_row_padding


@kernel
def fused_amax_and_scale_update_after_reduction(
    reduced: Tensor,
    histories: list[Tensor],
    scales: list[Tensor],
    algo: str,
    dtype: int,
    margin: int,
) -> None:
    """Delayed scaling. A tensor that no rank has cast since the last update keeps its state."""
    history = torch.cat(histories, 1)
    sizes = [len(scale) for scale in scales]
    history[0] = torch.where(reduced != 0, reduced, history[0])
    was_cast = history[0] != 0
    amax = history.amax(0) if algo == "max" else history[0]
    scale = _scale(amax, _largest(dtype) / 2**margin)
    scale = torch.where(was_cast & amax.isfinite(), scale, torch.cat(scales))
    history = torch.where(was_cast, history.roll(-1, 0), history)
    history[0].zero_()
    new = *history.split(sizes, 1), *scale.split(sizes)
    for target, value in zip((*histories, *scales), new, strict=True):
        store(target, value)


@kernel
def compute_amax(x: Tensor, amax: Tensor) -> None:
    store(amax, amax_of(x))


@kernel
def multi_tensor_compute_scale_and_scale_inv(
    _chunk_size: object, _overflow: object, lists: Sequence[Sequence[Tensor]], *settings: Any
) -> None:
    for amax, scale, inverse in zip(*lists, strict=True):
        store(inverse, store(scale, _scale(amax, *settings)).reciprocal())


@kernel
def fp8_block_scaling_compute_partial_amax(
    shard: Tensor, amax: Tensor, height: int, width: int, start: int, block: int
) -> None:
    """`shard` has the elements of a flattened matrix from `start` on."""
    whole = functional.pad(shard.flatten(), (start, height * width - start - shard.numel()))
    _store_padded(amax, _block_amax(whole.view(height, width), block))


@kernel
def fp8_block_scaling_partial_cast(
    shard: Tensor,
    out: Tensor,
    scales: Tensor,
    height: int,
    width: int,
    start: int,
    block: int,
    dtype: int,
) -> None:
    scale = _spread(scales, block, (height, width)).flatten()[start : start + shard.numel()]
    store(out, cast(shard.flatten(), scale, dtype))


def is_quantized(tensor: object) -> bool:
    return hasattr(tensor, "_fp8_dtype") or fp4.is_fp4(tensor)


def output(result: Tensor, dtype: torch.dtype, quantizer: Any, out: Any = None) -> Any:
    """Return a kernel's result in `dtype`, or quantized if there is a `quantizer`."""
    if quantizer is None:
        return store(result.new_empty(result.shape, dtype=dtype) if out is None else out, result)
    if out is None:
        out = create_empty_quantized_tensor(quantizer, result.shape, dtype, result.device)
    else:
        allocate = fp4.allocate if fp4.is_fp4(quantizer) else _allocate
        allocate(out, quantizer, out.size(), result.device)
    if fp4.is_fp4(quantizer):
        fp4.cast(_rows(result.to(dtype)), quantizer, out)
        return out
    # Only delayed scaling knows its scale in advance, and can cast without rounding to `dtype`.
    rows = _rows(result if _recipe(quantizer) == DELAYED else result.to(dtype))
    if _recipe(quantizer) == BLOCKWISE:
        _cast_blocks(rows, quantizer, out._rowwise_data, out._rowwise_scale_inv)
        _cast_blocks(rows.T, quantizer, out._columnwise_data, out._columnwise_scale_inv)
    elif _recipe(quantizer) == MX:
        _cast_mx(rows, 1, quantizer, out._rowwise_data, out._rowwise_scale_inv)
        _cast_mx(rows, 0, quantizer, out._columnwise_data, out._columnwise_scale_inv)
    else:
        _cast_whole(rows, quantizer, out)
    return out


def values(tensor: Any, *, columnwise: bool = False) -> Tensor:
    """Return an FP8 tensor in float32, as its row-wise or its column-wise bytes have it."""
    usage = "columnwise" if columnwise else "rowwise"
    if fp4.is_fp4(tensor):
        return fp4.values(tensor, usage)
    if not tensor.get_usages()[usage]:
        raise RuntimeError(f"The FP8 tensor has no {usage} data.")
    data = tensor.get_data_tensors()[columnwise]
    if type(tensor).__name__.startswith("MXFP8"):
        matrix = _rows(data).view(torch_dtype(tensor._fp8_dtype)).float()
        powers: Tensor = (getattr(tensor, f"_{usage}_scale_inv").float() - 127).exp2()
        powers = powers.repeat_interleave(MX_BLOCK, int(not columnwise))
        return (matrix * powers[: len(matrix), : matrix.shape[1]]).reshape(data.shape)
    matrix = data.flatten(1) if columnwise else _rows(data)
    if hasattr(tensor, "_is_2D_scaled"):
        inverse = getattr(tensor, f"_{usage}_scale_inv")
        inverse, height = (inverse, BLOCK) if tensor._is_2D_scaled else (inverse.T, 1)
        inverse = _spread(inverse, height, matrix.shape)
    else:
        inverse = tensor._scale_inv
    result: Tensor = (matrix.view(torch_dtype(tensor._fp8_dtype)).float() * inverse).reshape(
        data.shape
    )
    return result.movedim(0, -1).contiguous() if columnwise else result


def _recipe(quantizer: Any) -> str:
    name = type(quantizer).__name__
    if name not in (DELAYED, CURRENT, BLOCKWISE, MX):
        absent.refuse(name)
    return name


def _buffers(quantizer: Any, shape: Sequence[int]) -> dict[str, tuple[bool, Sequence[int]]]:
    """Return whether the quantizer fills each buffer of its tensors, and the buffer's shape."""
    rows = quantizer.rowwise_usage
    columns = quantizer.columnwise_usage
    transposed = shape if _recipe(quantizer) == MX else (*shape[-1:], *shape[:-1])
    if _recipe(quantizer) in (DELAYED, CURRENT):
        return {"_data": (rows, shape), "_transpose": (columns, transposed)}
    return {
        "_rowwise_data": (rows, shape),
        "_rowwise_scale_inv": (rows, quantizer.get_scale_shape(shape, False)),
        "_columnwise_data": (columns, transposed),
        "_columnwise_scale_inv": (columns, quantizer.get_scale_shape(shape, True)),
    }


def _allocate(tensor: Any, quantizer: Any, shape: Sequence[int], device: torch.device) -> None:
    """Give the tensor the buffers that the quantizer fills, and drop its others."""
    for name, (is_filled, size) in _buffers(quantizer, shape).items():
        if not is_filled:
            setattr(tensor, name, None)
        elif getattr(tensor, name) is None:
            is_wide = name.endswith("scale_inv") and _recipe(quantizer) != MX
            dtype = torch.float32 if is_wide else torch.uint8
            setattr(tensor, name, torch.empty(size, dtype=dtype, device=device))
    if _recipe(quantizer) in (DELAYED, CURRENT):
        tensor._transpose_invalid = not quantizer.columnwise_usage
    tensor._fp8_dtype = quantizer.dtype


def _cast_whole(rows: Tensor, quantizer: Any, out: Any) -> None:
    amax = amax_of(rows)
    if _recipe(quantizer) == DELAYED:
        scale = quantizer.scale
        if quantizer.amax.numel():
            store(quantizer.amax, torch.maximum(quantizer.amax, amax))
    else:
        if quantizer.with_amax_reduction:
            group = quantizer._canonicalized_amax_reduction_group()
            torch.distributed.all_reduce(amax, torch.distributed.ReduceOp.MAX, group)
        scale = _current_scale(amax, quantizer)
    data = cast(rows, scale, quantizer.dtype)
    store(out._scale_inv, scale.reciprocal())
    for target, value in (out._data, data), (out._transpose, data.T):
        if target is not None:
            store(target, value)


def _cast_blocks(matrix: Tensor, quantizer: Any, data: Tensor | None, inverses: Tensor) -> None:
    """The scales of blocks that are one row high are stored transposed."""
    if data is None or not data.numel():
        return
    height = BLOCK if quantizer.block_scaling_dim == 2 else 1
    scales = _current_scale(_block_amax(matrix, height), quantizer)
    store(data, cast(matrix, _spread(scales, height, matrix.shape), quantizer.dtype))
    _store_padded(inverses, (scales.T if height == 1 else scales).reciprocal())


def _cast_mx(
    matrix: Tensor, dim: int, quantizer: Any, data: Tensor | None, exponents: Tensor
) -> None:
    """Every 32 values along `dim` share a power of two. The exponents are never swizzled."""
    if data is None or not data.numel():
        return
    amax = _magnitudes(matrix).unflatten(dim, (-1, MX_BLOCK)).amax(dim + 1)
    powers = (amax / _largest(quantizer.dtype)).log2().ceil().clamp(-126, 127)
    store(data, cast(matrix, (-powers).exp2().repeat_interleave(MX_BLOCK, dim), quantizer.dtype))
    _store_padded(exponents[: len(powers)], powers + 127)


def cast(x: Tensor, scale: Tensor, dtype: int) -> Tensor:
    """CUDA's cast saturates, where torch's may overflow."""
    scaled = (x.float() * scale).clamp(-_largest(dtype), _largest(dtype))
    return scaled.to(torch_dtype(dtype)).view(torch.uint8)


def _current_scale(amax: Tensor, quantizer: Any) -> Tensor:
    largest = _largest(quantizer.dtype)
    return _scale(amax, largest, quantizer.force_pow_2_scales, quantizer.amax_epsilon)


def _scale(
    amax: Tensor, largest: float, is_power_of_two: bool = False, epsilon: float = 0.0
) -> Tensor:
    amax = amax.clamp(min=epsilon)
    scale = (torch.full_like(amax, largest) / amax).clamp(max=torch.finfo(torch.float32).max)
    if is_power_of_two:
        scale = (scale.view(torch.int32) >> 23 << 23).view(torch.float32)
    return scale.masked_fill((amax == 0) | ~amax.isfinite(), 1.0)


def _largest(dtype: int) -> float:
    return torch.finfo(torch_dtype(dtype)).max


def _magnitudes(x: Tensor) -> Tensor:
    """CUDA's maximum ignores NaNs."""
    return x.float().abs().nan_to_num(0.0, math.inf)


def amax_of(x: Tensor) -> Tensor:
    return _magnitudes(x).amax().view(1) if x.numel() else x.new_zeros(1, dtype=torch.float32)


def _block_amax(matrix: Tensor, height: int) -> Tensor:
    rows, columns = matrix.shape
    padded = functional.pad(_magnitudes(matrix), (0, -columns % BLOCK, 0, -rows % height))
    blocks: Tensor = padded.unflatten(1, (-1, BLOCK)).unflatten(0, (-1, height))
    return blocks.amax((1, 3))


def _spread(scales: Tensor, height: int, shape: Sequence[int]) -> Tensor:
    """Return the scale of each element of a matrix, given the scales of its blocks."""
    tiled = scales[:, None, :, None].expand(-1, height, -1, BLOCK)
    return tiled.flatten(2).flatten(0, 1)[: shape[0], : shape[1]]


def _store_padded(target: Tensor, matrix: Tensor) -> None:
    store(target[:, : matrix.shape[1]], matrix)


def _rows(tensor: Tensor) -> Tensor:
    return tensor.reshape(math.prod(tensor.shape[:-1]), math.prod(tensor.shape[-1:]))

"""The multi-tensor kernels: scaling, norms, Adam and SGD.

Each takes parallel lists of tensors and a flag on the GPU that says whether a value overflowed.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from everstep.trainer.tools.emulator.engine import fp8
from everstep.trainer.tools.emulator.engine.kernel import kernel, store, wide


@kernel
def multi_tensor_scale(
    _chunk_size: object, overflow: Tensor, lists: Sequence[Sequence[Tensor]], scale: float | Tensor
) -> None:
    for source, target in _zip(lists):
        _note_overflow(overflow, source)
        store(target, wide(source).flatten() * scale)


multi_tensor_scale_tensor = multi_tensor_scale


@kernel
def multi_tensor_l2norm(
    chunk_size: int, overflow: Tensor, lists: Sequence[Sequence[Tensor]], per_tensor: bool = False
) -> tuple[Tensor, Tensor]:
    return multi_tensor_unscale_l2norm(chunk_size, overflow, lists, 1.0, per_tensor)


@kernel
def multi_tensor_unscale_l2norm(
    _chunk_size: object,
    overflow: Tensor,
    lists: Sequence[Sequence[Tensor]],
    inverse_scale: float | Tensor,
    per_tensor: bool = False,
) -> tuple[Tensor, Tensor]:
    squares = torch.stack([(wide(each) * inverse_scale).square().sum() for (each,) in _zip(lists)])
    _note_overflow(overflow, squares)
    norms = squares.sqrt() if per_tensor else squares.new_empty(0)
    return squares.sum(0, keepdim=True).sqrt().float(), norms.float()


@kernel
def multi_tensor_adam(
    _chunk_size: object, _overflow: object, lists: Sequence[Sequence[Tensor]], *settings: Any
) -> None:
    """A fifth list has the float32 master copies of the parameters."""
    for grad, param, mean, square, *master in _zip(lists):
        new = _adam(grad, master[0] if master else param, mean, square, *settings)
        for target, value in _targets(new, mean, square, param, *master):
            store(target, value)


@kernel
def multi_tensor_adam_fp8(
    _chunk_size: object, _overflow: object, lists: Sequence[Sequence[Tensor]], *settings: Any
) -> None:
    """The parameters are FP8 bytes with delayed scaling."""
    *of_adam, dtype = settings
    for grad, data, mean, square, master, scale, amax, inverse_scale in _zip(lists):
        new = _adam(grad, master, mean, square, *of_adam)
        for target, value in _targets(new, mean, square, master):
            store(target, value)
        store(data, fp8.cast(master, scale, dtype))
        store(amax, torch.maximum(amax, fp8.amax_of(master)))
        store(inverse_scale, scale.reciprocal())


@kernel
def multi_tensor_adam_capturable(
    _chunk_size: object, overflow: Tensor, lists: Sequence[Sequence[Tensor]], *settings: Any
) -> None:
    """The learning rate and the step are on the GPU, and an overflow skips the update."""
    *of_adam, inverse_scale = settings
    for grad, param, mean, square, *master in _zip(lists):
        unscaled = wide(grad).flatten() * inverse_scale
        new = _adam(unscaled, master[0] if master else param, mean, square, *of_adam)
        for target, value in (grad, unscaled), *_targets(new, mean, square, param, *master):
            store(target, torch.where(overflow == 1, target.flatten(), value))


multi_tensor_adam_capturable_master = multi_tensor_adam_capturable


@kernel
def multi_tensor_adam_param_remainder(
    _chunk_size: object, _overflow: object, lists: Sequence[Sequence[Tensor]], *settings: Any
) -> None:
    """The bits of a master copy are those of the bfloat16 parameter plus a signed remainder."""
    for grad, param, mean, square, remainder in _zip(lists):
        high = param.detach().view(torch.int16)
        master = ((high.int() << 16) + remainder).view(torch.float32)
        new_mean, new_square, master = _adam(grad, master, mean, square, *settings)
        bits = master.view(torch.int32)
        low = bits << 16 >> 16
        store(mean, new_mean)
        store(square, new_square)
        store(remainder, low)
        store(high, (bits - low) >> 16)


@kernel
def multi_tensor_sgd(
    _chunk_size: object,
    overflow: Tensor,
    lists: Sequence[Sequence[Tensor]],
    weight_decay: float,
    momentum: float,
    dampening: float,
    lr: float,
    nesterov: bool,
    is_first_step: bool,
    decay_after_momentum: bool,
    scale: float,
) -> None:
    """A fourth list has 16-bit copies of the parameters."""
    for grad, param, velocity, *copies in _zip(lists):
        change = wide(grad) * scale
        decay = wide(param) * weight_decay
        written = []
        if not decay_after_momentum:
            change = change + decay
        if momentum:
            new = change if is_first_step else wide(velocity) * momentum + change * (1 - dampening)
            change = change + new * momentum if nesterov else new
            written.append((velocity, new))
        if decay_after_momentum:
            change = change + decay
        written += [(each, wide(param) - change * lr) for each in (param, *copies)]
        for target, value in written:
            store(target, torch.where(overflow != 0, target, value))


def _adam(
    grad: Tensor,
    param: Tensor,
    mean: Tensor,
    square: Tensor,
    lr: float | Tensor,
    beta1: float,
    beta2: float,
    eps: float,
    step: int | Tensor,
    decoupled: bool,
    corrects: bool,
    decay: float,
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the new moments and the new parameter, flat.

    Each operator rounds once, so a value does not depend on where in a tensor it is. Sharding the
    optimizer therefore changes no bit, as with the real kernel.
    """
    grad, param, mean, square = (wide(each).flatten() for each in (grad, param, mean, square))
    if not decoupled:
        grad = grad + param * decay
    mean = mean * beta1 + grad * (1 - beta1)
    square = square * beta2 + grad * grad * (1 - beta2)
    correction1, correction2 = (1 - beta1**step, 1 - beta2**step) if corrects else (1, 1)
    change = mean / correction1 / ((square / correction2).sqrt() + eps)
    if decoupled:
        change = change + param * decay
    return mean, square, param - change * lr


def _targets(
    new: tuple[Tensor, Tensor, Tensor], mean: Tensor, square: Tensor, *params: Tensor
) -> tuple[tuple[Tensor, Tensor], ...]:
    new_mean, new_square, new_param = new
    return (mean, new_mean), (square, new_square), *((each, new_param) for each in params)


def _zip(lists: Sequence[Sequence[Tensor]]) -> Iterator[tuple[Tensor, ...]]:
    """The real kernels walk raw memory, and take each list's dtype from its first tensor."""
    for tensors in lists:
        if any(each.dtype != tensors[0].dtype for each in tensors):
            raise RuntimeError("The tensors in a list of a multi-tensor kernel differ in dtype.")
        if not all(each.is_contiguous() for each in tensors):
            raise RuntimeError("A multi-tensor kernel was given a tensor that is not contiguous.")
    return zip(*lists, strict=True)


def _note_overflow(flag: Tensor, values: Tensor) -> None:
    flag.data.masked_fill_(~values.isfinite().all(), 1)

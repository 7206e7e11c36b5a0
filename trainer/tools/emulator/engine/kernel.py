"""Makes a function of torch operators behave like a compiled kernel."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator
from types import ModuleType
from typing import Any, ParamSpec, TypeVar

import torch
from torch import Tensor

from everstep.trainer.tools.emulator.engine import absent

_P = ParamSpec("_P")
_R = TypeVar("_R")


def kernel(function: Callable[_P, _R]) -> Callable[_P, _R]:
    """Hide `function` from autograd and autocast, and let it take only tensors on a GPU."""

    @functools.wraps(function)
    def launch(*args: _P.args, **kwargs: _P.kwargs) -> _R:
        if any(not tensor.is_cuda for tensor in _tensors([*args, *kwargs.values()])):
            raise RuntimeError(f"{function.__name__} was given a tensor that is not on a GPU.")
        with torch.no_grad(), torch._C._DisableAutocast():
            return function(*args, **kwargs)

    vars(launch).update(is_kernel=True)
    return launch


def kernels_of(module: ModuleType) -> dict[str, Any]:
    return {name: each for name, each in vars(module).items() if hasattr(each, "is_kernel")}


def wide(tensor: Tensor) -> Tensor:
    """The tensor in the precision that kernels compute in, which is at least float32."""
    return tensor.to(torch.promote_types(tensor.dtype, torch.float32))


def store(target: Tensor, value: Tensor) -> Tensor:
    """Write as through a pointer, which leaves autograd's version counter unchanged."""
    target.data.copy_(value.reshape(target.shape))
    return target


def refuse_quantization(*quantizers: object) -> None:
    if any(each is not None for each in quantizers):
        absent.refuse("FP8 in attention or in the permutation of tokens")


def _tensors(values: Iterable[object]) -> Iterator[Tensor]:
    for each in values:
        if isinstance(each, torch.Tensor):
            yield each
        elif isinstance(each, list | tuple):
            yield from _tensors(each)

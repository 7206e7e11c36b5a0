"""Makes a function of torch operators behave like a compiled kernel."""

import functools

import torch

from tests.emulator.engine import absent


def kernel(function):
    """Hide `function` from autograd and autocast, and let it take only tensors on a GPU."""

    @functools.wraps(function)
    def launch(*args, **kwargs):
        if any(not tensor.is_cuda for tensor in _tensors([*args, *kwargs.values()])):
            raise RuntimeError(f"{function.__name__} was given a tensor that is not on a GPU.")
        with torch.no_grad(), torch._C._DisableAutocast():
            return function(*args, **kwargs)

    launch.is_kernel = True
    return launch


def kernels_of(module):
    return {name: each for name, each in vars(module).items() if hasattr(each, "is_kernel")}


def wide(tensor):
    """The tensor in the precision that kernels compute in, which is at least float32."""
    return tensor.to(torch.promote_types(tensor.dtype, torch.float32))


def store(target, value):
    """Write as through a pointer, which leaves autograd's version counter unchanged."""
    target.data.copy_(value.reshape(target.shape))
    return target


def refuse_quantization(*quantizers):
    if any(each is not None for each in quantizers):
        absent.refuse("FP8 in attention or in the permutation of tokens")


def _tensors(values):
    for each in values:
        if isinstance(each, torch.Tensor):
            yield each
        elif isinstance(each, list | tuple):
            yield from _tensors(each)

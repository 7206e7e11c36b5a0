"""Frees what a run of the script has put on the GPU, and checks that it is gone."""

from __future__ import annotations

import gc
import sys
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import torch

from everstep.trainer.base.errors import CannotStay
from everstep.trainer.features.in_place.limits import why_not_in_place
from everstep.trainer.hooks import library
from everstep.trainer.hooks.owners import Owners, globals_of, homes_of

MAX_LEFT: Final = 0.01
"""The share of the peak memory that may stay allocated, for the workspaces of kernels."""
MAX_COLLECTIONS: Final = 5
_SHARED_WITH_PEERS: Final = {
    "megatron.core.transformer.moe.fused_a2a": ("_buffer", "_hybrid_ep_buffer"),
    "transformer_engine.pytorch.module.base": ("_ub_communicators",),
}
"""By module, the globals with the buffers of DeepEP, HybridEP and Userbuffers."""


def check_can_be_freed() -> None:
    """Raise CannotStay if the run has something on the GPU that only its process's end frees."""
    # The job file may be from a version of everstep that did not look at these flags.
    args = library.parsed_flags()
    if args is not None and (why := why_not_in_place(args)):
        raise CannotStay(why)
    if torch.autograd._profiler_enabled():
        raise CannotStay("the script's profiler is running")


@contextmanager
def destroying_shared_buffers() -> Iterator[None]:
    """Raise CannotStay unless the `with` block destroys the buffers that neighbors share.

    Resetting their globals does that, as `destroy_ub` would. torch does not count their memory, and
    a buffer that lived on would keep the old peers.
    """
    buffers = [*map(weakref.ref, _shared_buffers())]
    yield
    for buffer in buffers:
        if buffer() is not None:
            raise CannotStay(f"a {type(buffer()).__name__} still shares memory with other ranks")


def _shared_buffers() -> Iterator[object]:
    for module, names in _SHARED_WITH_PEERS.items():
        for held in map(globals_of(sys.modules.get(module)).get, names):
            if held is not None:
                yield from held.values() if isinstance(held, dict) else [held]


def check_modes(owners: Owners) -> None:
    """Raise CannotStay if the run has left a mode that intercepts torch's operators."""
    from torch.overrides import _get_current_function_mode_stack
    from torch.utils._python_dispatch import _get_current_dispatch_mode_stack

    for mode in *_get_current_function_mode_stack(), *_get_current_dispatch_mode_stack():
        if any(map(owners.belongs_to_run, homes_of(mode))):
            raise CannotStay(f"{type(mode).__name__} is still active")


def take_apart(objects: Sequence[Any], owners: Owners) -> None:
    """Empty the layers, parameters and optimizers among a run's `objects`.

    Their reference cycles lead through autograd's C++ nodes, which Python's collector cannot see.
    """

    def is_part(kind: type) -> bool:
        if issubclass(kind, torch.nn.Parameter | torch.optim.Optimizer):
            return True
        # Other modules, such as the graphs of torch.compile, are still needed.
        is_layer = issubclass(kind, torch.nn.Module) or kind.__name__.endswith("TokenDispatcher")
        return is_layer and any(map(owners.belongs_to_run, homes_of(kind)))

    kinds = {*filter(is_part, {*map(type, objects)})}
    for each in objects:
        if type(each) in kinds:
            globals_of(each).clear()


def reset_torch() -> None:
    """Restore the modes that an interrupted step or the script may have left."""
    torch.set_grad_enabled(True)
    torch.set_default_dtype(torch.float32)
    torch.set_default_device(None)
    torch.clear_autocast_cache()
    if torch.cuda.is_initialized():
        torch.cuda.set_stream(torch.cuda.default_stream())
        # With mode="reduce-overhead", compiled code would replay the graphs that are now destroyed.
        trees = sys.modules.get("torch._inductor.cudagraph_trees")
        if trees and trees.get_manager(torch.cuda.current_device(), create_if_none_exists=False):
            torch.compiler.reset()


def release_memory() -> None:
    """Return the memory to the driver, where NCCL needs it. Raises CannotStay if it is in use."""
    gc.collect()
    if not torch.cuda.is_initialized():
        return
    # cuBLAS has a workspace for each stream, and the next run takes other streams.
    if clear_workspaces := getattr(torch._C, "_cuda_clearCublasWorkspaces", None):
        clear_workspaces()
    # A run that was interrupted as it began has no peak to speak of.
    _Peak.bytes = max(_Peak.bytes, torch.cuda.max_memory_allocated())
    # A destructor in C++ may have released objects that have cycles of their own. Every collection
    # finds something, because asking torch for the memory leaves a cycle too.
    collections = 1
    while (left := torch.cuda.memory_allocated()) > MAX_LEFT * _Peak.bytes:
        if collections == MAX_COLLECTIONS:
            raise CannotStay(
                f"{left / 2**20:,.1f} MiB of GPU memory could not be freed; look for a "
                "library that still refers to the script's tensors"
            )
        gc.collect()
        collections += 1
    torch.cuda.empty_cache()


class _Peak:
    """The most GPU memory that any run in this process has allocated."""

    bytes = 0

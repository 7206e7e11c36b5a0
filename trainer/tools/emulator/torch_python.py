"""The few functions of torch whose CUDA part neither the dispatcher nor `torch._C` reaches."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from everstep.trainer.tools.emulator import memory
from everstep.trainer.tools.emulator.library import library

ALIGNMENT = 16
_STORAGE: Any = torch.UntypedStorage
"""The class whose methods are replaced."""


def install() -> None:
    _resize_storages()
    _copy_storages()
    if hasattr(torch, "_grouped_mm"):  # It came with torch 2.8.
        _align_grouped_mm()
    # It would ask NVML.
    torch.cuda.device_memory_used = lambda device=None: memory.used()


def forget_initialization() -> None:
    """Let children of this process use CUDA, though an import has initialized it here.

    No real driver can do that. It lets tests fork from a process that has Transformer Engine.
    """
    library.forget_initialization()
    torch.cuda._initialized = False
    torch.cuda._cached_device_count = None
    torch.cuda._queued_calls.clear()


def _resize_storages() -> None:
    resize_on_host = _STORAGE.resize_

    def resize_(storage: torch.UntypedStorage, size: int) -> object:
        if storage.device.type != "cuda":
            return resize_on_host(storage, size)
        torch.ops.emulator.resize_storage(storage, size)
        return storage

    _STORAGE.resize_ = resize_


def _copy_storages() -> None:
    """`copy.deepcopy` and `torch.load` do that, and a CPU build cannot make a storage on a GPU."""
    plain_clone = _STORAGE.clone
    plain_to = _STORAGE.to

    def to(
        storage: torch.UntypedStorage, *, device: torch.device | str, non_blocking: bool = False
    ) -> object:
        if torch.device(device).type != "cuda" or storage.device == torch.device(device):
            return plain_to(storage, device=device, non_blocking=non_blocking)
        return _bytes_of(storage).to(device, non_blocking=non_blocking).untyped_storage()

    def clone(storage: torch.UntypedStorage) -> object:
        if storage.device.type != "cuda":
            return plain_clone(storage)
        return _bytes_of(storage).clone().untyped_storage()

    _STORAGE.clone = clone
    _STORAGE.to = to


def _bytes_of(storage: torch.UntypedStorage) -> Tensor:
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)


def _align_grouped_mm() -> None:
    """torch asks for this alignment on every device but the CPU, whose kernel runs here."""
    unchecked = torch._grouped_mm

    def grouped_mm(left: Tensor, right: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        if any(each.is_cuda and each.data_ptr() % ALIGNMENT for each in (left, right)):
            raise RuntimeError(f"expected data_ptr to be aligned to {ALIGNMENT} bytes")
        return unchecked(left, right, *args, **kwargs)

    vars(torch).update(_grouped_mm=grouped_mm)

"""The few functions of torch whose CUDA part neither the dispatcher nor `torch._C` reaches."""

import torch

from tests.emulator.library import library

ALIGNMENT = 16


def install():
    _resize_storages()
    _align_grouped_mm()
    # It would ask NVML.
    torch.cuda.device_memory_used = lambda device=None: library.reserved_bytes()


def forget_initialization():
    """Let children of this process use CUDA, though an import has initialized it here.

    No real driver can do that. It lets tests fork from a process that has Transformer Engine.
    """
    library.forget_initialization()
    torch.cuda._initialized, torch.cuda._cached_device_count = False, None
    torch.cuda._queued_calls.clear()


def _resize_storages():
    resize_on_host = torch.UntypedStorage.resize_

    def resize_(storage, size):
        if storage.device.type != "cuda":
            return resize_on_host(storage, size)
        torch.ops.emulator.resize_storage(storage, size)
        return storage

    torch.UntypedStorage.resize_ = resize_


def _align_grouped_mm():
    """torch asks for this alignment on every device but the CPU, whose kernel runs here."""
    unchecked = torch._grouped_mm

    def grouped_mm(left, right, *others, **named):
        if any(each.is_cuda and each.data_ptr() % ALIGNMENT for each in (left, right)):
            raise RuntimeError(f"expected data_ptr to be aligned to {ALIGNMENT} bytes")
        return unchecked(left, right, *others, **named)

    torch._grouped_mm = grouped_mm

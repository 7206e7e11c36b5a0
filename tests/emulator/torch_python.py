"""The few functions of torch whose CUDA part neither the dispatcher nor `torch._C` reaches."""

import torch

from tests.emulator.library import library

ALIGNMENT = 16


def install():
    _resize_storages()
    _copy_storages()
    if hasattr(torch, "_grouped_mm"):  # It came with torch 2.8.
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


def _copy_storages():
    """`copy.deepcopy` and `torch.load` do that, and a CPU build cannot make a storage on a GPU."""
    plain_clone, plain_to = torch.UntypedStorage.clone, torch.UntypedStorage.to

    def to(storage, *, device, non_blocking=False):
        if torch.device(device).type != "cuda" or storage.device == torch.device(device):
            return plain_to(storage, device=device, non_blocking=non_blocking)
        return _bytes_of(storage).to(device, non_blocking=non_blocking).untyped_storage()

    def clone(storage):
        if storage.device.type != "cuda":
            return plain_clone(storage)
        return _bytes_of(storage).clone().untyped_storage()

    torch.UntypedStorage.clone, torch.UntypedStorage.to = clone, to


def _bytes_of(storage):
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)


def _align_grouped_mm():
    """torch asks for this alignment on every device but the CPU, whose kernel runs here."""
    unchecked = torch._grouped_mm

    def grouped_mm(left, right, *others, **named):
        if any(each.is_cuda and each.data_ptr() % ALIGNMENT for each in (left, right)):
            raise RuntimeError(f"expected data_ptr to be aligned to {ALIGNMENT} bytes")
        return unchecked(left, right, *others, **named)

    torch._grouped_mm = grouped_mm

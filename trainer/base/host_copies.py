"""Copies between GPU and host that the training thread launches without waiting for them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache

import torch
from torch import Tensor

COPY_PRIORITY = -2
"""torch has a pool of 32 streams for each priority, and neither NCCL nor Megatron takes from this
one. The priority itself has no effect on copies to the host."""

_streams: dict[object, torch.cuda.Stream] = {}


class HostCopies:
    """Asynchronous host copies of the current values of small `tensors`, made on `stream`.

    Kernels that are launched later wait for the copies on the GPU, so they may change the tensors.
    """

    def __init__(self, tensors: Mapping[str, Tensor], stream: torch.cuda.Stream) -> None:
        self._copies: dict[str, Tensor] = {}
        if not tensors:
            return
        computing = current_stream()
        stream.wait_stream(computing)
        # `with torch.cuda.stream` would take longer than the copies.
        torch.cuda.set_stream(stream)
        try:
            for name, tensor in tensors.items():
                self._copies[name] = tensor.detach().to("cpu", non_blocking=True, copy=True)
        finally:
            torch.cuda.set_stream(computing)
        self._done = marker(stream)
        computing.wait_event(self._done)

    def result(self) -> dict[str, Tensor]:
        """Wait for the copies and return them. Call this from a background thread."""
        if self._copies:
            self._done.synchronize()
        return self._copies


def table_on(device: str, rows: Sequence[Sequence[int]]) -> Tensor:
    """Return a table of addresses and lengths for a kernel on the current stream."""
    table = torch.tensor(rows, device="cpu", pin_memory=device == "cuda")
    return table.to(device, non_blocking=True)


@cache
def stream_for(purpose: str) -> torch.cuda.Stream:
    """Return this process's stream for one kind of copies, which it keeps through recoveries."""
    return torch.cuda.Stream(priority=COPY_PRIORITY)


def current_stream() -> torch.cuda.Stream:
    """Return the current CUDA stream. torch's function takes a dozen Python calls to build one."""
    try:
        device = torch._C._cuda_getDevice() if _streams else torch.cuda.current_device()
        key = torch._C._cuda_getCurrentStream(device)
    except (AttributeError, TypeError):
        return torch.cuda.current_stream()
    if key not in _streams:
        _streams[key] = torch.cuda.current_stream(device)
    return _streams[key]


def marker(stream: torch.cuda.Stream | None = None, *, is_timed: bool = False) -> torch.cuda.Event:
    """Record an event on `stream`, or on the current one, for which a background thread can wait.

    Its `synchronize` sleeps without the GIL. That of a plain event keeps a CPU core busy, and
    polling would not do either, because `query` holds the GIL while it waits for the driver's lock.
    """
    event = torch.cuda.Event(enable_timing=is_timed, blocking=True)
    event.record(stream or current_stream())
    return event

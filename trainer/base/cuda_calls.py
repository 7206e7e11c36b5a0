"""CUDA calls for background threads, which must not hold the GIL while they wait for the driver.

A thread that is blocked in a launch may hold a lock of the driver until its collective is aborted.
torch keeps the GIL in `set_device`, `query` and `elapsed_time`, so one such call from another
thread would stop the heartbeats and the abort too.
"""

from __future__ import annotations

import ctypes
from typing import Final

import torch

_RUNTIME: Final = ctypes.CDLL(None)
"""torch loads CUDA's runtime into the global namespace. With ROCm, it has other names."""


def use_gpu(index: int) -> None:
    """Select this thread's GPU. A new thread starts on GPU 0, where it would create a context."""
    if torch.version.cuda and hasattr(_RUNTIME, "cudaSetDevice"):
        torch.cuda.check_error(_RUNTIME.cudaSetDevice(index))
    else:
        torch.cuda.set_device(index)


def seconds_between(began: torch.cuda.Event, ended: torch.cuda.Event) -> float:
    """Wait for two timed events of one stream, and return how far apart they are."""
    ended.synchronize()
    if not (torch.version.cuda and hasattr(_RUNTIME, "cudaEventElapsedTime")):
        return float(began.elapsed_time(ended)) / 1000
    milliseconds = ctypes.c_float()
    events = (ctypes.c_void_p(it.cuda_event) for it in (began, ended))
    torch.cuda.check_error(_RUNTIME.cudaEventElapsedTime(ctypes.byref(milliseconds), *events))
    return milliseconds.value / 1000

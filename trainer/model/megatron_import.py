"""Imports megatron-core, which takes seconds, in the fork server if that is safe.

A process cannot use CUDA if it was forked from one that had initialized the driver. megatron-core
imports Transformer Engine, flash-attn, Apex and others if they are installed, and some of them
initialize it. Which ones do depends on their versions, so the import is first tried in a child
process.
"""

from __future__ import annotations

import ctypes
import os
import warnings
from collections.abc import Callable
from importlib import import_module
from typing import Any
from unittest.mock import patch

import torch

from everstep.elastic.linux.system_calls import end_with
from everstep.ntp.common.without_triton import tolerate_missing_triton

MODULES = (
    "models.gpt",
    "models.gpt.gpt_layer_specs",
    "parallel_state",
    "pipeline_parallel.schedules",
    "tensor_parallel.random",
)
DRIVER = "libcuda.so.1"
NOT_INITIALIZED = 3
"""CUDA_ERROR_NOT_INITIALIZED, which the driver returns for any call before it is initialized."""


def import_megatron() -> None:
    """Import the megatron-core modules that models need.

    On import, megatron-core passes its fused functions to `torch.compile`, which loads a thousand
    modules. These functions are never called on a CPU, so they stay uncompiled if torch was built
    without CUDA or ROCm.
    """
    # Without this, torch would initialize the driver to check whether there is a GPU.
    os.environ.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")
    tolerate_missing_triton()
    has_gpu_code = torch.version.cuda is not None or torch.version.hip is not None
    with (
        warnings.catch_warnings(),
        patch.object(torch, "compile", torch.compile if has_gpu_code else _uncompiled),
    ):
        # megatron-core warns that Transformer Engine and Apex are absent, once per import.
        warnings.simplefilter("ignore")
        for name in MODULES:
            import_module(f"megatron.core.{name}")


def has_started_cuda() -> bool:
    """Return whether this process has initialized the CUDA driver."""
    try:
        driver = ctypes.CDLL(DRIVER)
    except OSError:
        return False
    return bool(driver.cuDeviceGetCount(ctypes.byref(ctypes.c_int())) != NOT_INITIALIZED)


def may_precede_fork(action: Callable[[], None]) -> bool:
    """Return whether `action` leaves the CUDA driver uninitialized, by trying it in a child."""
    try:
        driver = ctypes.CDLL(DRIVER)
    except OSError:
        return True
    parent = os.getpid()
    copy = os.fork()
    if copy == 0:
        answer = 0
        try:
            end_with(parent)
            action()
            answer = driver.cuDeviceGetCount(ctypes.byref(ctypes.c_int()))
        finally:
            os._exit(answer != NOT_INITIALIZED)
    return os.waitpid(copy, 0)[1] == 0


def _uncompiled(function: Callable[..., Any] | None = None, **_: Any) -> Callable[..., Any]:
    """Stand in for a disabled `torch.compile`, both as a function and as a decorator factory."""
    return function if function is not None else _uncompiled

"""Imports megatron-core in a process that will fork, and so must not initialize CUDA."""

from __future__ import annotations

import ctypes
import os
import warnings
from collections.abc import Callable
from importlib import import_module
from typing import Any
from unittest.mock import patch

import torch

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


def _uncompiled(function: Callable[..., Any] | None = None, **_: Any) -> Callable[..., Any]:
    """Stand in for a disabled `torch.compile`, both as a function and as a decorator factory."""
    return function if function is not None else _uncompiled

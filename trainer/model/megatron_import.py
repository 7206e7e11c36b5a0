"""The import of megatron-core, which takes seconds: in the fork server where that does no harm.

A process cannot use CUDA if it was forked from one that had started the driver. megatron-core
imports Transformer Engine, flash-attn, Apex and others where they are installed, and some of them
start it. Which ones changes with their versions, so it is tried.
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

MODULES = (
    "models.gpt",
    "models.gpt.gpt_layer_specs",
    "parallel_state",
    "pipeline_parallel.schedules",
    "tensor_parallel.random",
)
DRIVER = "libcuda.so.1"
NOT_INITIALIZED = 3
"""What the driver answers to anything before it is started (CUDA_ERROR_NOT_INITIALIZED)."""


def import_megatron() -> None:
    """Import what models need, unless that is done.

    megatron-core hands its fused functions to `torch.compile` as it is imported, which loads a
    compiler of a thousand modules. On a CPU nobody calls these functions, so a torch that was built
    without CUDA or ROCm leaves them as they are.
    """
    # Asked whether there is a GPU, torch would start the driver itself.
    os.environ.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")
    has_gpu_code = torch.version.cuda is not None or torch.version.hip is not None
    with (
        warnings.catch_warnings(),
        patch.object(torch, "compile", torch.compile if has_gpu_code else _uncompiled),
    ):
        # megatron-core warns that Transformer Engine and Apex are absent, once per import.
        warnings.simplefilter("ignore")
        for name in MODULES:
            import_module(f"megatron.core.{name}")


def may_precede_fork(action: Callable[[], None]) -> bool:
    """Whether `action` leaves the driver alone, as it does in a copy of this process."""
    try:
        driver = ctypes.CDLL(DRIVER)
    except OSError:
        return True
    parent, copy = os.getpid(), os.fork()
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
    """What `torch.compile` returns where it is disabled, as a function or as a decorator."""
    return function if function is not None else _uncompiled

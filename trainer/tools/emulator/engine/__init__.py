"""Stands in for Transformer Engine's kernels, so that its own Python runs on emulated GPUs.

Transformer Engine's pure-Python wheel has its modules, autograd functions and communication. Only
the compiled extension and the Triton kernels below them are replaced, by plain torch. Like the real
ones, the replacements run on the current stream and do not make the host wait.

There is no flash-attn, Userbuffers or KV cache. A kernel that is absent raises
NotImplementedError with its name.
"""

from __future__ import annotations

import importlib
import os
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

from everstep.trainer.tools.emulator.imports import after_import

WORKSPACE_SIZE = "EMULATED_WORKSPACE_BYTES"
_TRITON = "transformer_engine.common.triton"


def install() -> None:
    """Prepare for an import of Transformer Engine. This imports neither it nor torch."""
    os.environ["NVTE_PROJECT_BUILDING"] = "1"  # It then loads none of CUDA's libraries.
    os.environ["NVTE_TORCH_COMPILE"] = "0"
    after_import("transformer_engine.common", _replace_kernels)
    after_import("transformer_engine.pytorch.cpp_extensions.gemm", _size_workspaces)
    after_import("transformer_engine.pytorch.triton.permutation", _replace_permutations)
    after_import("transformer_engine.pytorch.triton.pad", _replace_padding)
    after_import("transformer_engine.pytorch.quantization", _allow_block_scaling)


def __getattr__(name: str) -> ModuleType:
    """Serve `from PACKAGE import name`, for which Python would import `everstep` too."""
    if not Path(__file__).with_name(f"{name}.py").exists():
        raise AttributeError(name)
    return _own(name)


def _own(name: str) -> ModuleType:
    return importlib.import_module(f"{__name__}.{name}")


def _replace_kernels(common: Any) -> None:
    common.load_framework_extension = _load_extension


def _load_extension(framework: str) -> None:
    """Take the place of the function that loads the shared library of a framework."""
    if framework != "torch":
        raise ImportError(f"The emulator has no Transformer Engine kernels for {framework}.")
    sys.modules["transformer_engine_torch"] = _own("extension")
    sys.modules[f"{_TRITON}.cross_entropy"] = _own("cross_entropy")
    for name in (
        f"{_TRITON}.grouped_dbias_dscales",
        f"{_TRITON}.pad",
        f"{_TRITON}.permutation",
        "transformer_engine.pytorch.onnx_extensions",  # It would need onnx and onnxscript.
    ):
        sys.modules[name] = _own("absent").module(name)


def _size_workspaces(gemm: Any) -> None:
    if WORKSPACE_SIZE in os.environ:
        gemm.get_cublas_workspace_size_bytes = lambda: int(os.environ[WORKSPACE_SIZE])


def _allow_block_scaling(quantization: Any) -> None:
    """The checks want a CUDA version, which a CPU build of torch lacks, or a Blackwell."""
    for name in "_FP8_BLOCK_SCALING_SUPPORT", "_MXFP8_SUPPORT", "_NVFP4_SUPPORT":
        setattr(quantization, name, (True, ""))


def _replace_padding(launchers: Any) -> None:
    launchers.pad_columnwise_scale_inv = _own("fp4").pad_scales


def _replace_permutations(launchers: Any) -> None:
    vars(launchers).update(_own("kernel").kernels_of(_own("permutation")))

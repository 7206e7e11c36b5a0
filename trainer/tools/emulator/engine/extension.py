"""The module that Transformer Engine imports as `transformer_engine_torch`."""

from __future__ import annotations

from enum import EnumType
from typing import Any

from everstep.trainer.tools.emulator.engine import (
    absent,
    activations,
    attention,
    enums,
    fp4,
    fp8,
    gemm,
    nccl_ep,
    norms,
    optimizers,
    packed,
    rope,
    router,
    softmax,
)
from everstep.trainer.tools.emulator.engine.kernel import kernels_of


def get_cudnn_version() -> int:
    return 92400


def get_cublasLt_version() -> int:  # noqa: N802
    return 130100


def get_num_cublas_streams() -> int:
    return 1


class FP8TensorMeta:
    """Holds the scaling factors that Transformer Engine's Python assigns to it."""


class _Userbuffers:
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        absent.refuse("Userbuffers")


CommOverlap = CommOverlapP2P = CommOverlapHelper = _Userbuffers

_exported = {name: each for name, each in vars(enums).items() if isinstance(each, EnumType)}
_modules = activations, attention, fp4, fp8, gemm, norms, optimizers, packed, rope, router, softmax
for _module in _modules:
    _exported |= kernels_of(_module)
_exported |= {name: getattr(nccl_ep, name) for name in nccl_ep.__all__}
globals().update(_exported)

__all__ = [*_exported, "FP8TensorMeta", "get_cublasLt_version", "get_cudnn_version"]
__getattr__ = absent.attribute

"""Makes megatron-core use its plain torch code instead of Triton kernels, and need no nvcc."""

from __future__ import annotations

from everstep.trainer.emulator.imports import after_import

WITH_TRITON = (
    "fusions.fused_row_copy",
    "fusions.fused_bias_swiglu",
    "fusions.fused_tokens_per_expert",
)


def install() -> None:
    for name in WITH_TRITON:
        after_import(f"megatron.core.{name}", lambda module: setattr(module, "HAVE_TRITON", False))
    # Up to 0.16, this asks nvcc for its version at every start, although it compiles nothing.
    after_import("megatron.legacy.fused_kernels", lambda it: setattr(it, "load", lambda _: None))

"""Makes megatron-core use its plain torch code instead of Triton kernels, and need no driver."""

from __future__ import annotations

from everstep.trainer.tools.emulator.imports import after_import

WITH_TRITON = (
    "fusions.fused_row_copy",
    "fusions.fused_bias_swiglu",
    "fusions.fused_tokens_per_expert",
    "fusions.fused_mtp_acceptance_counts",
    "fusions.fused_moe_residual_add",
    "fusions.fused_float_upcast",
    "fusions.fused_embedding_wgrad",
    "fusions.fused_multi_read_rmsnorm",
)


def install() -> None:
    for name in WITH_TRITON:
        after_import(f"megatron.core.{name}", lambda module: setattr(module, "HAVE_TRITON", False))
    # Activation offloading asks NVIDIA's driver which cores are near the GPU.
    after_import(
        "megatron.core.pipeline_parallel.utils",
        lambda it: setattr(it, "set_ideal_affinity_for_current_gpu", lambda: None),
    )
    # Up to 0.16, this asks nvcc for its version at every start, although it compiles nothing.
    after_import("megatron.legacy.fused_kernels", lambda it: setattr(it, "load", lambda _: None))

"""Reads which CUDA graphs a script asks for, and switches them off.

`elastic.planning.costs.cuda_graphs` says when a job on another number of replicas keeps them.
"""

from __future__ import annotations

import os
from typing import Any, Final, get_args

from everstep.elastic.planning.shape.job_shape import CudaGraphs
from everstep.elastic.run_files.output import say

_SWITCHES: Final = (
    "cuda_graph_impl",
    "vision_cuda_graph_impl",
    "enable_cuda_graph",
    "external_cuda_graph",
)
_NEED_FULL_SIZE: Final = (
    # A shrunken job clears this, and the shapes of its experts' inputs then vary.
    "moe_expert_rank_capacity_factor",
    # These graphs are captured for the full job's microbatches.
    "vision_cuda_graph_impl",
    # Some of the batch sizes would need dummy microbatches.
    "rampup_batch_size",
    "step_batch_size_schedule",
)
_OFF: Final[dict[str, Any]] = {
    "cuda_graph_impl": "none",
    "enable_cuda_graph": False,
    "external_cuda_graph": False,
    "vision_cuda_graph_impl": "none",  # Only in Bridge.
    # These need graphs.
    "inference_cuda_graph_scope": None,
    "delay_offload_until_cuda_graph": False,
    "mhc_recompute_attn_cuda_graph_split": False,
}


def are_used(settings: Any) -> bool:
    """Return whether Megatron's validated arguments, or a model's config, ask for CUDA graphs."""
    return _has_any(settings, _SWITCHES)


def kind_of(settings: Any) -> CudaGraphs | None:
    """Return what the planner must know about these graphs, or None if there are none."""
    if not are_used(settings):
        return None
    if _has_any(settings, _NEED_FULL_SIZE) or not _has_any(settings, ("cuda_graph_impl",)):
        return "full_size_only"
    kind: CudaGraphs = settings.cuda_graph_impl
    return kind if kind in get_args(CudaGraphs) else "full_size_only"


def switch_off(settings: Any) -> None:
    """Remove CUDA graphs from Megatron's arguments, or from a model's config.

    Call this after their validation, which may choose Transformer Engine's RNG tracker for the
    graphs. The job then keeps that tracker at every size.
    """
    if not are_used(settings):
        return
    for name, value in (_OFF | {"cuda_graph_modules": [], "cuda_graph_scope": []}).items():
        if getattr(settings, name, None):
            setattr(settings, name, value)
    if os.environ.get("RANK") == "0":
        say("CUDA graphs are off in this layout.")


def _has_any(settings: Any, names: tuple[str, ...]) -> bool:
    return any((getattr(settings, name, None) or "none") != "none" for name in names)

"""Switches CUDA graphs off while a job runs on another number of replicas than it started with.

A replayed graph runs no Python, so the hooks in padding.py could not keep a dummy microbatch out
of its auxiliary losses. Megatron also captures graphs for the full job's order of microbatches.
"""

from __future__ import annotations

import os
from typing import Any, Final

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
    names = "cuda_graph_impl", "vision_cuda_graph_impl"
    return any(getattr(settings, name, None) not in (None, "none") for name in names)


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
        print("everstep: CUDA graphs are off until the job is back at its original size.")

"""Finds the flags with which a job's ranks need new processes after every failure."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Mapping
from typing import Any, Final

from everstep.trainer.hooks.dispatchers import expert_ranks, flex_backend

DEEPEP_PEERS: Final = 8
"""DeepEP's NUM_MAX_NVL_PEERS. So many ranks open each other's buffers through CUDA IPC."""
_REGISTERS: Final = "registers GPU memory with its communicators"
_FLAGS: Final = {
    **dict.fromkeys(
        ("nccl_ub", "gtp_remat_nccl_ub", "gtp_expert_remat_nccl_ub", "symmetric_ar_type"),
        _REGISTERS,
    ),
    **dict.fromkeys(("moe_ncclep_zero_copy", "moe_ncclep_use_symm_mem"), _REGISTERS),
    "moe_megakernel_backend": "has buffers that everstep cannot release",
    "use_sharp": "works only for the first communicator of a process",
    "perform_rl_step": "runs an inference server in each rank",
}


def why_not_in_place(args: Namespace) -> str:
    """Return why a job with these validated flags cannot recover in place, or "" if it can."""
    for name, effect in _FLAGS.items():
        if (value := getattr(args, name, None)) and value != "none":
            flag = "use-nccl-ub" if name == "nccl_ub" else name.replace("_", "-")
            return f"--{flag} {effect}"
    return _why_not_dispatcher(vars(args))


def _why_not_dispatcher(flags: Mapping[str, Any]) -> str:
    backend = flex_backend(flags)
    if backend not in ("", "deepep", "hybridep", "ncclep"):
        return f"everstep cannot release the buffers of --moe-flex-dispatcher-backend {backend}"
    if backend == "ncclep" and flags.get("bridge"):
        # It narrows CUDA_VISIBLE_DEVICES, and would then ask a kept process for a hidden GPU.
        return "Bridge chooses the GPU for NCCL EP before CUDA starts, unlike for alltoall"
    if backend == "deepep" and expert_ranks(flags) > DEEPEP_PEERS:
        return "DeepEP across nodes waits for a lost rank when it frees its buffers"
    return ""

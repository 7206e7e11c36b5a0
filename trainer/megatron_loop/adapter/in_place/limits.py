"""Finds the flags with which a job's ranks need new processes after every failure."""

from __future__ import annotations

from argparse import Namespace
from typing import Final

DEEPEP_PEERS: Final = 8
"""DeepEP's NUM_MAX_NVL_PEERS. So many ranks open each other's buffers through CUDA IPC."""
_REGISTERS: Final = "registers GPU memory with its communicators"
_FLAGS: Final = {
    **dict.fromkeys(
        ("nccl_ub", "gtp_remat_nccl_ub", "gtp_expert_remat_nccl_ub", "symmetric_ar_type"),
        _REGISTERS,
    ),
    "use_sharp": "works only for the first communicator of a process",
    "perform_rl_step": "runs an inference server in each rank",
}


def why_not_in_place(args: Namespace) -> str:
    """Return why a job with these validated flags cannot recover in place, or "" if it can."""
    for name, effect in _FLAGS.items():
        if (value := getattr(args, name, None)) and value != "none":
            flag = "use-nccl-ub" if name == "nccl_ub" else name.replace("_", "-")
            return f"--{flag} {effect}"
    is_flex = getattr(args, "moe_token_dispatcher_type", None) == "flex"
    return _why_not_dispatcher(args) if is_flex and args.num_experts else ""


def _why_not_dispatcher(args: Namespace) -> str:
    backend = getattr(args, "moe_flex_dispatcher_backend", None) or "deepep"
    if backend not in ("deepep", "hybridep"):
        return f"everstep cannot release the buffers of --moe-flex-dispatcher-backend {backend}"
    tensor = args.expert_tensor_parallel_size or args.tensor_model_parallel_size
    if backend == "deepep" and tensor * args.expert_model_parallel_size > DEEPEP_PEERS:
        return "DeepEP across nodes waits for a lost rank when it frees its buffers"
    return ""

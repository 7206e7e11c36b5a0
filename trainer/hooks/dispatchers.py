"""Tells which library takes a job's tokens to their experts, and how to do without it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

_OF_NCCL_EP: Final = {
    "moe_flex_dispatcher_backend": "deepep",
    "moe_dispatch_fwd_dtype": "bf16",
    "moe_combine_bwd_dtype": "bf16",
    "moe_expert_rank_capacity_factor": None,
    "moe_paged_stash": False,
    "moe_ncclep_zero_copy": False,
}
"""Harmless values for the settings that Megatron would reject with another dispatcher."""


def expert_ranks(flags: Mapping[str, Any]) -> int:
    """Return among how many ranks the flex dispatcher exchanges tokens."""
    tensor = flags["expert_tensor_parallel_size"] or flags["tensor_model_parallel_size"]
    return int(tensor * flags["expert_model_parallel_size"])


def flex_backend(flags: Mapping[str, Any]) -> str:
    """Return the backend of the flex dispatcher, such as "deepep", or "" if the job has none.

    After 0.21, both flags are None until the model's config chooses, which it may not have yet.
    """
    if not flags.get("num_experts"):
        return ""
    dispatcher = flags.get("moe_token_dispatcher_type", "")
    if dispatcher != "flex" and (dispatcher is not None or expert_ranks(flags) == 1):
        return ""
    if flags.get("moe_enable_deepep"):
        return "deepep"
    return str(flags.get("moe_flex_dispatcher_backend", "deepep") or "ncclep")


def without_flex(flags: Mapping[str, Any]) -> dict[str, Any]:
    """Return the changed flags with which torch's all-to-all replaces the flex dispatcher."""
    # The number of ranks does not count here, since a guest changes it.
    if not flags.get("num_experts") or flags["moe_token_dispatcher_type"] not in ("flex", None):
        return {}
    changes: dict[str, Any] = {"moe_token_dispatcher_type": "alltoall", "moe_enable_deepep": False}
    if flags.get("moe_flex_dispatcher_backend") in ("ncclep", None):
        changes |= _OF_NCCL_EP
    return {name: value for name, value in changes.items() if name in flags}

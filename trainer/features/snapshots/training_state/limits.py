"""Finds the flags that rule snapshots out, or that compete with them for host memory.

A job without snapshots still runs, but a recovery loads Megatron's newest checkpoint.
"""

from __future__ import annotations

from argparse import Namespace

from everstep.trainer.hooks.given_flags import given_flags

_IN_TRANSIT = "moves the optimizer's state between GPU and host while a snapshot would copy it"
_MOVING = {"chunked_optimizer_state_offload": _IN_TRANSIT, "offload_optimizer_states": _IN_TRANSIT}
_OFFLOADING = (
    "cpu_offloading",
    "cpu_offloading_num_layers",
    "fine_grained_activation_offloading",
    "moe_paged_stash_buffer_size_factor_cpu",
    "optimizer_cpu_offload",
)


def offloads(args: Namespace) -> bool:
    """Return whether the job is known to take much host memory in its first step."""
    return any(getattr(args, name, None) for name in _OFFLOADING)


def why_no_snapshots(args: Namespace) -> str:
    """Return the reason why the job cannot take in-memory snapshots, or "" if it can.

    `args` are Megatron's validated arguments.
    """
    flags = vars(args)
    if flags.get("perform_rl_step"):
        return (
            "--perform-rl-step reloads its weights from checkpoints when training begins, and has "
            "rollouts that a recovery loses (redone steps sample new ones)"
        )
    if flags.get("logits_save_dir") or flags.get("logits_save_directory"):
        return "--logits-save-dir keeps the logits since the last save in the ranks' memory"
    if flags.get("use_custom_fsdp") and not flags.get("use_megatron_fsdp"):
        return (
            "everstep cannot locate the shards of --use-custom-fsdp; use --use-megatron-fsdp, "
            "which replaces it from megatron-core 0.14 on"
        )
    if flags.get("qk_clip") and (flags.get("fp8_param_gather") or flags.get("fp4_param_gather")):
        return "--qk-clip changes quantized weights, which a recovery casts from the master weights"
    return next(given_flags(flags, _MOVING), "")

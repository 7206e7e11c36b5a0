"""Finds the flags with which a job has state that a snapshot cannot hold.

Such a job still runs, but a recovery loads Megatron's newest checkpoint.
"""

from __future__ import annotations

from argparse import Namespace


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
    return ""

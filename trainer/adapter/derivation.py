"""Derives a job's settings from its script's final flags, for the read and for a real rank alike.

Nothing here changes Megatron, the flags or any file, and nothing needs another rank.
"""

from __future__ import annotations

import inspect
import os
from argparse import Namespace
from math import lcm
from typing import Any, Final, NamedTuple
from unittest.mock import patch

from everstep.elastic.checkpoint.paths import is_in_bucket, path_of
from everstep.elastic.config.base import MAX_STEPS
from everstep.trainer.adapter import features
from everstep.trainer.adapter.mimo.reading import Grids
from everstep.trainer.adapter.model_sizes import expert_layers, model_sizes
from everstep.trainer.adapter.module_settings import add_grids, of_language_model
from everstep.trainer.adapter.nvlink_neighbors import neighbor_settings
from everstep.trainer.config import checkpoint_flags
from everstep.trainer.config.errors import InputRefused
from everstep.trainer.config.script import Script
from everstep.trainer.features.fewer_replicas import cuda_graphs
from everstep.trainer.features.fewer_replicas.limits import (
    why_exact_batch,
    why_no_recomputation,
    why_not,
)
from everstep.trainer.features.in_place.limits import why_not_in_place
from everstep.trainer.features.reduced_tp.guest_model import limits as guest_limits
from everstep.trainer.features.snapshots.added_state import audit
from everstep.trainer.features.snapshots.training_state.limits import why_no_snapshots
from everstep.trainer.features.steps import skips
from everstep.trainer.hooks import arguments
from everstep.trainer.hooks.repeatability import RANDOM_SETTINGS

_NEWER_FLAGS: Final = (
    *("heterogeneous_layers_config_path", "experimental_attention_variant", "use_megatron_fsdp"),
    *("overlap_moe_expert_parallel_comm", "optimizer_cpu_offload", "step_batch_size_schedule"),
    *("use_precision_aware_optimizer", "use_torch_fsdp2"),
)
"""The flags that everstep reads, and whose absence means that Megatron lacks their feature."""


class Derivation(NamedTuple):
    """The sections of the job file that follow from the flags, and notes for the user."""

    settings: dict[str, dict[str, Any]]
    notes: list[str]


def derive_settings(
    args: Namespace, grids: Grids, script: Script, *, execs: int, torch_lacks: str
) -> Derivation:
    """Return the settings of a script whose flags `FinalFlags` has reported. Raises InputRefused.

    The script has executed a new Python `execs` times. `torch_lacks` says why this torch cannot
    recover in place, or is "".
    """
    renamed = {"hybrid_layer_pattern": getattr(args, "hybrid_override_pattern", None)}
    args = Namespace(**dict.fromkeys(_NEWER_FLAGS) | renamed | vars(args))
    args = of_language_model(args, grids)
    if args.global_batch_size is None:
        # A container gets this default only within `pretrain`.
        replica = args.tensor_model_parallel_size * args.pipeline_model_parallel_size
        replicas = args.world_size // (replica * args.context_parallel_size)
        args.global_batch_size = args.micro_batch_size * replicas
    notes = arguments.remove_conflicts(args)
    train = _train(args, notes)
    tensor = args.tensor_model_parallel_size
    pipeline = args.pipeline_model_parallel_size
    reasons = _reasons(args)
    settings: dict[str, dict[str, Any]] = {
        "script": {"world_size": args.world_size},
        "parallel": {
            "tensor": tensor,
            "pipeline": pipeline,
            "replicas": args.world_size // (tensor * pipeline),
        },
        "megatron": _megatron(args, script, has_guests=not reasons["guests"]),
        "train": train,
        "checkpoint": _checkpoint(args, train["steps"], notes),
    }
    reasons["in_place"] = _why_not_in_place(args, script, execs) or torch_lacks
    add_grids(settings, reasons, args, grids)
    if reasons := {feature: why for feature, why in reasons.items() if why}:
        settings["megatron"]["why_not"] = reasons
    return Derivation(settings, notes)


def ranks_together(args: Namespace) -> int:
    """Return the number by which each pipeline stage's rank count must be divisible.

    With any other count, Megatron cannot form its process groups for tensor, context and expert
    parallelism, weight sharding and distributed optimizer instances.
    """
    tensor = args.tensor_model_parallel_size
    expert_tensor = args.expert_tensor_parallel_size or tensor
    dense = max(getattr(args, "tensor_parallel_num_weight_shards", None) or 1, tensor)
    experts = getattr(args, "expert_tensor_parallel_num_weight_shards", None) or expert_tensor
    instances = args.num_distributed_optimizer_instances
    # Validation has counted these shards twice: among the weight shards and in the context size.
    context = args.context_parallel_size // getattr(args, "gtp_remat_num_sequence_shards", 1)
    return lcm(
        dense * lcm(context, instances), experts * args.expert_model_parallel_size * instances
    )


def _batch_sizes(args: Namespace) -> list[tuple[int, int]]:
    """Return the global batch sizes of a run, each with its number of steps.

    The last size has 0 steps if the flags do not give the run's length. Raises InputRefused.
    """
    from megatron.core import num_microbatches_calculator as calculator

    def size_after(samples: int) -> int:
        calculator.update_num_microbatches(samples, consistency_check=False)
        return int(calculator.get_current_global_batch_size())

    replica = args.tensor_model_parallel_size * args.pipeline_model_parallel_size
    reconfigure = calculator.reconfigure_num_microbatches_calculator
    ramp_flags: tuple[str, ...] = "step_batch_size_schedule", "seq_length"
    if ramp_flags[0] not in inspect.signature(reconfigure).parameters:
        ramp_flags = ("rampup_batch_size",)  # Up to 0.17.
    try:
        reconfigure(
            rank=1,  # Rank 0 would log the sizes.
            global_batch_size=args.global_batch_size,
            micro_batch_size=args.micro_batch_size,
            data_parallel_size=args.world_size // (replica * args.context_parallel_size),
            decrease_batch_size_if_needed=args.decrease_batch_size_if_needed,
            **{name: getattr(args, name) for name in ramp_flags},
        )
    except (AssertionError, ValueError) as error:
        raise InputRefused(f"Megatron rejects the batch sizes: {error}") from None
    if getattr(args, ramp_flags[0]) is None or not (args.train_iters or args.train_samples):
        steps = args.train_iters or (args.train_samples or 0) // args.global_batch_size
        return [(size_after(0), steps)]
    sizes: list[tuple[int, int]] = []
    steps = samples = 0
    while steps < args.train_iters if args.train_iters else samples < args.train_samples:
        size = size_after(samples)
        is_ramped_up = "rampup_batch_size" in ramp_flags and samples > int(
            args.rampup_batch_size[2]
        )
        if is_ramped_up and not args.train_iters and samples + size > args.train_samples:
            # After this kind of ramp, Megatron drops an incomplete last batch.
            break
        before = sizes.pop()[1] if sizes and sizes[-1][0] == size else 0
        sizes.append((size, before + 1))
        steps = steps + 1
        samples = samples + size
    return sizes


def _train(args: Namespace, notes: list[str]) -> dict[str, Any]:
    # A rank keeps the calculator with which it trains.
    with patch(
        "megatron.core.num_microbatches_calculator._GLOBAL_NUM_MICROBATCHES_CALCULATOR", None
    ):
        *ramp, (size, last_steps) = _batch_sizes(args)
    steps = last_steps + sum(steps for _, steps in ramp)
    if getattr(args, "train_full_dataset", False):
        notes.append("--train-full-dataset: The number of steps is not known in advance.")
        steps = MAX_STEPS
    if phases := getattr(args, "phase_transition_iterations", None):
        notes.append(
            "--phase-transition-iterations: The job saves and exits after iteration "
            f"{', '.join(map(str, phases))}. Start it again with the next data blend. With the "
            "same blend, as after a requeue, it halts."
        )
    train = {
        # With --skip-train there may be none.
        "steps": min(max(steps, 1), MAX_STEPS),
        "global_batch_size": size,
        "micro_batch_size": args.micro_batch_size,
        "seq_length": args.seq_length,
        "dtype": "bfloat16" if args.bf16 else "float16" if args.fp16 else "float32",
    }
    if ramp:
        train["batch_ramp"] = [{"samples": size, "steps": steps} for size, steps in ramp]
    return train


def _checkpoint(args: Namespace, steps: int, notes: list[str]) -> dict[str, Any]:
    arguments.check_buckets(args)
    if checkpoint_flags.trains_nothing(vars(args)):
        # --save belongs to the run that this job only reads.
        return {"every_seconds": None}
    if not args.save:
        notes.append("There is no --save, so the run is lost if the job ends or loses snapshots.")
        return {"every_seconds": None}
    # Without an interval, Megatron saves after the last step.
    return {
        "location": absolute_path(args.save),
        "every_steps": min(args.save_interval or steps, MAX_STEPS),
    }


def _reasons(args: Namespace) -> dict[str, str]:
    """Return why the flags rule out each feature of `megatron.why_not`, or "" if they do not."""
    has_mtp = bool(getattr(args, "mtp_num_layers", None))
    lacking = features.why_not_fewer(args, has_experts=bool(args.num_experts), has_mtp=has_mtp)
    unreadable = features.why_no_snapshots(args, has_fsdp=args.use_megatron_fsdp)
    lacking_for_guests = features.why_no_guests(args) or features.why_no_padding(args)
    reasons = {
        "snapshots": why_no_snapshots(args) or unreadable,
        "fewer_replicas": why_not(args) or lacking,
        "batch_tolerance": why_exact_batch(args) or features.why_exact_batch(),
        "recomputation": why_no_recomputation(args),
        "skips": skips.why_no_skips(args),
        "guests": guest_limits.why_no_guests(args) or lacking_for_guests,
    }
    if checkpoint_flags.trains_nothing(vars(args)):
        reasons["snapshots"] = checkpoint_flags.TRAINS_NOTHING
    if not reasons["guests"]:
        _, reasons["other_degrees"] = guest_limits.degrees_of(args)
        if args.pipeline_model_parallel_size > 1:
            reasons["fewer_stages"] = guest_limits.why_same_stages(args)
    return reasons


def _megatron(args: Namespace, script: Script, *, has_guests: bool) -> dict[str, Any]:
    context = args.context_parallel_size
    stages = args.pipeline_model_parallel_size
    chunks = args.virtual_pipeline_model_parallel_size if stages > 1 else None
    group = getattr(args, "microbatch_group_size_per_vp_stage", None) or stages
    expert_tensor = args.expert_tensor_parallel_size or args.tensor_model_parallel_size
    expert_sizes = [args.expert_model_parallel_size, expert_tensor]
    found = {
        "bridge": getattr(args, "bridge", None),
        "context": context,
        "expert_sizes": expert_sizes if args.num_experts else None,
        "replicas_together": ranks_together(args) // args.tensor_model_parallel_size,
        "adjacent_replicas": context if args.use_tp_pp_dp_mapping else None,
        **neighbor_settings(args, os.environ),
        "virtual_stages": chunks,
        "microbatch_group": group if chunks else None,
        "deterministic": getattr(args, "deterministic_mode", False) or None,
        "cuda_graphs": cuda_graphs.kind_of(args),
        "skips_count_from": 0 if skips.counts_from() == 0 else None,
        "sign_of_trouble": audit.why_not_at_start(args, script.path) or None,
        "state_bytes": _state_bytes(args) or None,
        "guests": _guests(args, has_guests),
        "load": _load(args) or None,
    }
    return {name: value for name, value in found.items() if value is not None}


def _why_not_in_place(args: Namespace, script: Script, execs: int) -> str:
    if execs:
        return "the script must exec Python for each new rank"
    if script.wrapper:
        return "the --no-python wrapper must run again for each new rank"
    return why_not_in_place(args)


def _guests(args: Namespace, are_possible: bool) -> dict[str, Any]:
    found: dict[str, Any] = {}
    if are_possible:
        found["degrees"], _ = guest_limits.degrees_of(args)
        random = (name for name in RANDOM_SETTINGS if getattr(args, name, None))
        found["random_flag"] = next((f"--{name.replace('_', '-')}" for name in random), "")
    found["model"] = model_sizes(args)
    return {name: value for name, value in found.items() if value}


def _state_bytes(args: Namespace) -> int:
    """Return a low estimate of the bytes of weights and optimizer state, or 0 if there is none.

    Only the model's large matrices are counted.
    """
    flags = vars(args)
    if args.skip_train or flags.get("freeze_all_layers") or flags.get("peft"):
        return 0
    if args.hybrid_layer_pattern or args.heterogeneous_layers_config_path:
        return 0
    hidden = args.hidden_size
    layers = args.num_layers
    parameters = hidden * (flags.get("padded_vocab_size") or args.vocab_size or 0)
    sparse = expert_layers(args)
    matrices = 3 if args.swiglu else 2
    width = flags.get("moe_latent_size") or hidden
    experts = (args.num_experts or 0) * (args.moe_ffn_hidden_size or 0)
    dense = (layers - sparse) * hidden * args.ffn_hidden_size
    parameters += matrices * (dense + sparse * width * experts)
    if not (args.multi_latent_attention or args.experimental_attention_variant):
        # The projections of the queries and of the output.
        parameters += layers * 2 * hidden * args.kv_channels * args.num_attention_heads
    is_plain_adam = args.optimizer == "adam" and not args.use_precision_aware_optimizer
    return int(parameters * (12 if is_plain_adam else 4))


def _load(args: Namespace) -> dict[str, Any]:
    non_persistent = None
    if args.non_persistent_ckpt_type == "global":
        inside = args.load and f"{args.load}/non_persistent"
        non_persistent = args.non_persistent_global_ckpt_dir or inside
    found = {
        "folder": absolute_path(args.load),
        "non_persistent": absolute_path(non_persistent),
        "step": args.ckpt_step or None,
        "finetune": args.finetune or args.moe_use_upcycling or None,
        "iteration": getattr(args, "override_ckpt_iteration", None),
        "pretrained": absolute_path(args.pretrained_checkpoint),
        "resets": checkpoint_flags.given(checkpoint_flags.Treatment.RESETS, vars(args)) or None,
    }
    return {name: value for name, value in found.items() if value is not None}


def absolute_path(directory: str | None) -> str | None:
    """Return a flag's directory as an absolute path or a URL, or None if the flag is unset."""
    if not directory:
        return None
    is_other_url = "://" in str(directory) and not is_in_bucket(directory)
    return directory if is_other_url else str(path_of(directory).absolute())

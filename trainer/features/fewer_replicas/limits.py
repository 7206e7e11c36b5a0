"""Finds the flags with which a job cannot shrink, vary its batch or recompute."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterator
from typing import Any

from everstep.trainer.hooks.given_flags import given_flags
from everstep.trainer.hooks.layer_patterns import HYBRID_MODEL, pattern_of
from everstep.trainer.hooks.names import Name

_PACKS = "distributes sequences by the number of replicas"
_SHARDS = "shards the model so that only the same number of replicas can load it"
_PADDING = "would count the dummy microbatches that pad a step"
_RANKS = "writes files that only the same number of ranks can read"

# The arguments that forbid fewer replicas, with the reasons. Not every version has all of them.
_FLAGS = {
    "yaml_cfg": "bypasses the arguments in which the data-parallel size is kept",
    "perform_rl_step": "distributes its rollouts by the number of replicas",
    "vision_pretraining": "has data sets and losses that depend on the replicas",
    "sequence_packing_scheduler": _PACKS,
    "dynamic_context_parallel": _PACKS,
    "hybrid_context_parallel": _PACKS,
    "use_varlen_dataset": _PACKS,
    "full_validation": "distributes the validation set by the number of replicas",
    "decrease_batch_size_if_needed": "makes the global batch depend on the number of replicas",
    "data_parallel_random_init": "gives each replica random states of its own",
    "use_torch_fsdp2": _SHARDS,
    "moe_enable_routing_replay": _PADDING,
    "mtp_loss_early_backward": _PADDING,
    "dsa_indexer_loss_coeff": _PADDING,
    "ckpt_pg_tensors_cache_path": _RANKS,
}

# The arguments that forbid train.batch_tolerance.
_EXACT_BATCH = {
    "phase_transition_iterations": "finds its place in the data by counting iterations",
    "override_ckpt_iteration": "finds its place in the data by counting iterations",
    "iterations_to_skip": "would skip other samples; remove it once the job is past them",
    "fine_grained_activation_offloading": "plans its buffers for a fixed number of microbatches",
    "freeze_all_layers": "runs its steps like evaluations, which have whole batches",
}

# The arguments that forbid recomputing whole layers.
_OFFLOADS = "plans its buffers for the activations that it has"
_NO_RECOMPUTATION = {
    "cpu_offloading": _OFFLOADS,
    "cpu_offloading_num_layers": _OFFLOADS,
    "fine_grained_activation_offloading": _OFFLOADS,
    "enable_mhc_connections": "recomputes across layers",
    "enable_hyper_connections": "recomputes across layers",
    "moe_shortcut_connection": "connects neighboring layers",
}

# The types in which the precision-aware optimizer scales its state, before and after validation.
_SCALED = {"fp16": "fp16", "torch.float16": "fp16", "fp8": "fp8", "torch.uint8": "fp8"}


def why_not(args: Namespace) -> str:
    """Return the reason why the job cannot run on fewer replicas, or "" if it can.

    `args` are Megatron's validated arguments.
    """
    return next(_obstacles(vars(args)), "")


def why_exact_batch(args: Namespace) -> str:
    """Return the reason why no step may defer samples to the next, or "" if steps may."""
    if (kind := getattr(args, "dataloader_type", None) or "single") != "single":
        return f"--dataloader-type {kind} cannot resume at every sample, as `single` can"
    return next(given_flags(vars(args), _EXACT_BATCH), "")


def why_no_recomputation(settings: Any) -> str:
    """Return why Megatron's arguments, or a model's config, allow no more recomputation, or ""."""
    flags = vars(settings)
    if flags.get("recompute_granularity") == "full":
        return "the script chooses its own layers, with --recompute-granularity full"
    if flags.get("decoder_seq_length") or (flags.get("tokenizer_type") or "").startswith("Bert"):
        return "the model is not a GPTModel"
    if pattern_of(settings) and Name.parse(HYBRID_MODEL).missing():
        return "before megatron-core 0.18, a MambaModel cannot recompute its layers"
    if flags.get("peft"):
        return "a recomputed layer gets no gradients behind a frozen embedding"
    if flags.get("teacher") or flags.get("export_kd_teacher_load"):
        return "distillation reads outputs inside the layers, which get no gradients if recomputed"
    return next(given_flags(flags, _NO_RECOMPUTATION), "")


def keeps_swiglu(settings: Any) -> bool:
    """Return whether recomputing the activation function of a gated MLP would free no memory.

    With these settings, the backward pass keeps copies instead of the function's input or output.
    """
    flags = vars(settings)
    is_fused = flags.get("bias_activation_fusion", flags.get("bias_swiglu_fusion"))
    others = "fp8", "fp4", "activation_func_fp8_input_store", "use_transformer_engine_op_fuser"
    return any(map(flags.get, others)) or bool(flags.get("add_bias_linear") and not is_fused)


def _obstacles(args: dict[str, Any]) -> Iterator[str]:
    if args.get("why_not_fewer"):  # Megatron Bridge has settings without a flag.
        yield args["why_not_fewer"]
    yield from given_flags(args, _FLAGS)
    for use in "save", "load":
        if args.get(f"logits_{use}_dir") or args.get(f"logits_{use}_directory"):
            yield f"--logits-{use}-dir keeps logits by replica and microbatch"
    if args.get("dataloader_type") == "external":
        yield "with --dataloader-type external, the script decides which replica gets a sample"
    if max(args.get(f"{kind}gtp_weight_remat_size") or 1 for kind in ("", "expert_")) > 1:
        yield f"generalized tensor parallelism {_SHARDS}"
    if args.get("use_megatron_fsdp") and (args.get("megatron_fsdp_version") or 1) > 1:
        yield f"--megatron-fsdp-version {args['megatron_fsdp_version']} {_SHARDS}"
    if args.get("llm_dp") or args.get("mimo_llm_world_size"):
        yield "the modules of a MIMO model have their own data-parallel sizes"
    for state in "main_params", "exp_avg", "exp_avg_sq":
        if scaled := _SCALED.get(str(args.get(f"{state}_dtype"))):
            yield f"--{state.replace('_', '-')}-dtype {scaled} has a scale for each optimizer shard"
    if args.get("optimizer_cpu_offload") and args.get("optimizer_offload_fraction", 1) < 1:
        yield "with --optimizer-offload-fraction below 1, what is offloaded depends on the shard"
    if args.get("non_persistent_ckpt_type") == "local":
        yield f"--non-persistent-ckpt-type local {_RANKS}"
    if args.get("overlap_moe_expert_parallel_comm") and args.get("recompute_granularity") == "full":
        yield f"--overlap-moe-expert-parallel-comm with full recomputation {_PADDING}"
    if args.get("num_experts"):
        yield from _router_obstacles(args.get("moe_router_load_balancing_type") or [])


def _router_obstacles(balancing: str | list[str]) -> Iterator[str]:
    kinds = [balancing] if isinstance(balancing, str) else balancing
    # Fewer replicas have not yet run some of those microbatches when the gradient is needed.
    if "global_aux_loss" in kinds:
        yield (
            "--moe-router-load-balancing-type global_aux_loss needs the expert counts of the "
            "microbatches that all replicas run at the same time"
        )
    if "quantile_balancing" in kinds:
        yield f"--moe-router-load-balancing-type quantile_balancing {_PADDING}"

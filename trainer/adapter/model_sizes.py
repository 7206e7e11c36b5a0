"""Derives the model's sizes from Megatron's validated flags, to estimate time and memory.

The sizes are stored in the setting megatron.guests.model, even if the job cannot have guests.
"""

from __future__ import annotations

from argparse import Namespace
from dataclasses import asdict
from typing import Any

from everstep.trainer.config.megatron import ModelSizesConfig
from everstep.trainer.features.fewer_replicas.limits import keeps_swiglu
from everstep.trainer.features.reduced_tp.guest_model.limits import sizes_of
from everstep.trainer.hooks.dispatchers import flex_backend
from everstep.trainer.hooks.layer_patterns import other_layer, pattern_of, transformer_layers


def model_sizes(args: Namespace) -> dict[str, Any] | None:
    """Return the non-default model sizes, or None if the flags do not describe the layers."""
    flags = vars(args)
    counts = _layer_counts(args)
    if (
        not counts["layers"]
        or other_layer(pattern_of(args))
        or args.heterogeneous_layers_config_path
    ):
        return None
    if flags.get("use_megatron_fsdp"):
        # The memory estimate assumes that every replica holds all weights and gradients.
        return None
    sizes = asdict(sizes_of(args)) | counts
    del sizes["tensor"], sizes["sequence"], sizes["context"]
    sizes |= {
        "hidden": args.hidden_size,
        "vocabulary": flags.get("padded_vocab_size") or args.vocab_size or 0,
        "mlp_matrices": 3 if args.swiglu or flags.get("quick_geglu") else 2,
        "sequence_parallel": bool(args.sequence_parallel),
        "untied_output": _is_untied(flags),
        "fp8_weights": bool(flags.get("fp8_param_gather")),
        "keeps_swiglu": bool(args.swiglu) and keeps_swiglu(args),
        "tp_overlap": bool(flags.get("tp_comm_overlap")),
    }
    if args.num_experts:
        sizes |= {
            "experts_per_token": args.moe_router_topk,
            "expert_hidden": flags.get("moe_latent_size") or args.hidden_size,
            "ep_overlap": bool(flags.get("overlap_moe_expert_parallel_comm")),
            "flex_dispatcher": bool(flex_backend(flags)),
        }
    sizes |= _attention(args) | _state(args) | _recomputation(args, counts)
    defaults = ModelSizesConfig().model_dump()
    return {name: value for name, value in sizes.items() if value != defaults[name]}


def _layer_counts(args: Namespace) -> dict[str, int]:
    if pattern := pattern_of(args):
        return {
            "layers": len(transformer_layers(pattern)),
            "expert_layers": pattern.count("E"),
            "attention_layers": pattern.count("*") + pattern.count("+"),
        }
    predictions = vars(args).get("mtp_num_layers") or 0
    return {
        "layers": args.num_layers + predictions,
        "expert_layers": expert_layers(args) + predictions if args.num_experts else 0,
    }


def expert_layers(args: Namespace) -> int:
    """Return how many of a GPTModel's --num-layers layers are MoE layers."""
    frequency = args.moe_layer_freq if args.num_experts else [0]
    return int(sum(frequency) if isinstance(frequency, list) else args.num_layers // frequency)


def _attention(args: Namespace) -> dict[str, int]:
    hidden = args.hidden_size
    if not args.multi_latent_attention:
        channels = args.kv_channels
        both = 2 * hidden * args.kv_channels
        return {"head_channels": channels, "head_parameters": both, "group_parameters": both}
    positions = args.qk_pos_emb_head_dim
    values = args.v_head_dim
    keys = args.qk_head_dim + positions
    return {
        "head_channels": (keys + values) // 2,
        "head_parameters": (args.q_lora_rank or hidden) * keys + values * hidden,
        "group_parameters": args.kv_lora_rank * (args.qk_head_dim + values),
        "latent_parameters": hidden * ((args.q_lora_rank or 0) + args.kv_lora_rank + positions),
    }


def _is_untied(flags: dict[str, Any]) -> bool:
    if flags.get("bridge") or "share_embeddings_and_output_weights" in flags:
        return not flags.get("share_embeddings_and_output_weights", True)
    return bool(flags.get("untie_embeddings_and_output_weights"))


def _recomputation(args: Namespace, counts: dict[str, int]) -> dict[str, Any]:
    flags = vars(args)
    if flags.get("recompute_granularity") == "full":
        layers = counts["layers"]
        if args.recompute_method == "block":
            chunks = args.virtual_pipeline_model_parallel_size or 1
            blocks = chunks * args.pipeline_model_parallel_size
            # For a HybridModel, the flag counts attention layers too.
            counted = layers + counts.get("attention_layers", 0)
            layers = min(layers, blocks * (args.recompute_num_layers or 0) * layers // counted)
        return {"recomputed_layers": layers}
    modules = {"moe"} if flags.get("moe_layer_recompute") else set()
    if flags.get("recompute_granularity") == "selective":
        modules.update(flags.get("recompute_modules") or ())
    return {"recomputed_modules": sorted(modules)} if modules else {}


def _state(args: Namespace) -> dict[str, int]:
    is_half = args.bf16 or args.fp16
    state = 8 if args.optimizer == "adam" else 4
    if is_half:
        state += 4
    if args.use_precision_aware_optimizer:
        types = args.main_params_dtype, args.exp_avg_dtype, args.exp_avg_sq_dtype
        state = sum(4 if "32" in str(dtype) else 2 for dtype in types)
    if args.optimizer_cpu_offload:
        state = round(state * (1 - args.optimizer_offload_fraction))
    is_distributed = args.use_distributed_optimizer
    return {
        "gradient_bytes": 2 if is_half and not args.accumulate_allreduce_grads_in_fp32 else 4,
        "optimizer_bytes": state,
        "optimizer_instances": args.num_distributed_optimizer_instances if is_distributed else 0,
    }

"""Finds from a job's flags whether its replicas can run at reduced TP, and at which degrees.

Such a replica (a guest) has padded sizes and no optimizer, and takes part in no job-wide
collective. Every flag with which a guest would compute a different result must be listed here,
because no other check finds it.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterator
from typing import Any

from everstep.ntp.padded.padding import Sizes, padded
from everstep.trainer.features.fewer_replicas.limits import why_not
from everstep.trainer.features.reduced_tp.guest_model import fp8
from everstep.trainer.hooks.given_flags import given_flags
from everstep.trainer.hooks.layer_patterns import other_layer, pattern_of, transformer_layers
from everstep.trainer.hooks.names import imported_version

_GROUPED = "keeps all experts in one matrix, which a guest cannot reshard"
_INTERLEAVED = "interleaves the columns of an MLP, which a guest would shard incorrectly"

# The arguments that forbid guests, with the reasons. Not every version has all of them.
_FLAGS = {
    "use_legacy_models": "builds a model that is not a GPTModel",
    "moe_use_legacy_grouped_gemm": _GROUPED,
    "moe_single_grouped_weight": _GROUPED,
    "decoder_seq_length": "is for T5 and vision-language models, which are not GPTModels",
    "sft": "pads conversations by the parallel sizes, so a guest might get other samples",
    "use_megatron_fsdp": "leaves no rank with unsharded weights to send to a guest",
    "qk_clip": "would miss the attention logits of a guest's samples",
    "save_wgrads_interval": "would save gradients that lack a guest's part",
    "export_kd_teacher_load": "loads a teacher, which a guest would lack",
    "export_quant_cfg": "has quantizers whose state a guest would lack",
    "moe_pad_expert_input_to_capacity": "sizes its buffers by the experts of a full EP group",
    "moe_virtual_expert_load_balance": "moves experts between the ranks of a full EP group",
    "moe_megakernel_backend": "runs the experts of a full EP group in one kernel",
}
# The arguments that forbid guests in a HybridModel.
_FLAGS_OF_HYBRIDS = dict.fromkeys(
    ("enable_mhc_connections", "enable_hyper_connections", "moe_shortcut_connection"),
    "wraps the layers of a HybridModel in others, which everstep cannot pad",
)
# The arguments that forbid guests if those get the master weights.
_FLAGS_OF_MASTERS = dict.fromkeys(
    ("chunked_optimizer_state_offload", "offload_optimizer_states"),
    "moves the master weights, which a guest needs, off the GPU",
)
# The arguments that only forbid a lower TP degree.
_FLAGS_OF_DEGREE = {
    "moe_expert_capacity_factor": "drops tokens by how many each rank has",
    "moe_mlp_glu_interleave_size": _INTERLEAVED,
    "moe_shared_expert_glu_interleave_size": _INTERLEAVED,
    "head_wise_attn_gate": "adds rows to each rank's QKV projection, which a guest cannot reshard",
}
_UNPADDED = "has layers that cannot be padded"
# The arguments that only forbid a TP degree that does not divide the job's.
_FLAGS_OF_PADDING = {
    "experimental_attention_variant": _UNPADDED,
    "linear_attention_type": _UNPADDED,
    "heterogeneous_layers_config_path": _UNPADDED,
    "heterogeneous_layers_config_encoded_json": _UNPADDED,
    "mla_down_proj_fusion": _UNPADDED,
    "distribute_saved_activations": "divides activations evenly among the ranks",
}
_HASHES = "needs those layers in the stage that has the tokens"
# The arguments that forbid fewer pipeline stages.
_FLAGS_OF_PIPELINE = {
    "moe_shortcut_connection": "needs pairs of layers in one stage",
    "moe_num_hash_layers": _HASHES,
    "moe_n_hash_layers": _HASHES,
    "fine_grained_activation_offloading": "plans its buffers for the script's pipeline",
}


def sizes_of(args: Namespace) -> Sizes:
    """Return the model sizes and parallel sizes in Megatron's validated `args`."""
    has_groups = args.group_query_attention and not args.multi_latent_attention
    tensor = args.tensor_model_parallel_size
    return Sizes(
        tensor=tensor,
        heads=args.num_attention_heads,
        query_groups=args.num_query_groups if has_groups else args.num_attention_heads,
        ffn=args.ffn_hidden_size,
        sequence=args.seq_length if args.sequence_parallel else 0,
        experts=args.num_experts or 0,
        expert_ffn=(args.moe_ffn_hidden_size or args.ffn_hidden_size) if args.num_experts else 0,
        shared_ffn=args.moe_shared_expert_intermediate_size or 0,
        expert_parallel=args.expert_model_parallel_size,
        expert_tensor=args.expert_tensor_parallel_size or tensor,
        alignment=fp8.alignment(vars(args)),
        context=args.context_parallel_size,
    )


def why_no_guests(args: Namespace) -> str:
    """Return the reason why the job cannot have reduced-TP guest replicas, or "" if it can."""
    flags = vars(args)
    if flags.get("why_no_guests"):  # Megatron Bridge has settings without a flag.
        return str(flags["why_no_guests"])
    found = why_not(args) or next(given_flags(flags, _FLAGS), "")
    if not found and pattern_of(args):
        if layer := other_layer(pattern_of(args)):
            return f"the hybrid layer pattern has {layer}, which everstep cannot pad"
        found = next(given_flags(flags, _FLAGS_OF_HYBRIDS), "")
    if not found and (tokenizer := flags.get("tokenizer_type") or "").startswith("Bert"):
        return f"--tokenizer-type {tokenizer} is for BERT and T5, which are not GPTModels"
    if not found and any(map(flags.get, fp8.SENT_FROM_MASTERS)):
        found = next(given_flags(flags, _FLAGS_OF_MASTERS), "")
    if not found and _is_layer_wise(flags):
        return "the layer-wise distributed optimizer has no shards for a guest's gradients"
    return found


def why_same_stages(args: Namespace) -> str:
    """Return the reason why a guest cannot have fewer pipeline stages, or "" if it can."""
    flags = vars(args)
    if flags.get("recompute_granularity") == "full":
        layers = flags.get("recompute_num_layers")
        if flags.get("recompute_method") == "block" or layers != 1:
            return f"--recompute-num-layers {layers} is chosen for the script's stages"
    if (flags.get("dsa_indexer_topk_freq") or 1) > 1:
        return "--dsa-indexer-topk-freq shares indexes among the layers of a stage"
    if pattern_of(args) and not transformer_layers(pattern_of(args).partition("/")[0]):
        return "the hybrid layer pattern has no MLP or MoE layer, after which a stage would end"
    return next(given_flags(flags, _FLAGS_OF_PIPELINE), "")


def _is_layer_wise(flags: dict[str, Any]) -> bool:
    """Return whether the optimizer is layer-wise. Version 0.21 has no argument that says so."""
    optimizer = flags.get("optimizer", "adam")
    return bool(
        flags.get("use_layer_wise_distributed_optimizer")
        or optimizer == "dist_muon"
        or (optimizer not in ("adam", "sgd") and flags.get("use_distributed_optimizer"))
    )


def degrees_of(args: Namespace) -> tuple[list[int], str]:
    """Return the TP degrees at which a replica can run after losing GPUs.

    The second result is the reason why the highest unusable degree is ruled out, or "" if all
    degrees work.
    """
    sizes = sizes_of(args)
    obstacles = {
        degree: next(_obstacles(vars(args), sizes, degree), "")
        for degree in range(1, sizes.tensor + 1)
    }
    degrees = [degree for degree, why in obstacles.items() if not why]
    return degrees, next(filter(None, reversed(obstacles.values())), "")


def _obstacles(args: dict[str, Any], whole: Sizes, degree: int) -> Iterator[str]:
    """Yield the reasons why a replica that lost GPUs cannot run at this reduced TP degree."""
    if degree == whole.tensor:
        return
    yield from given_flags(args, _FLAGS_OF_DEGREE)
    if whole.experts and "sinkhorn" in args["moe_router_load_balancing_type"]:
        yield "sinkhorn routing depends on the tokens that each rank has"
    if whole.tensor % degree == 0:
        return
    yield from given_flags(args, _FLAGS_OF_PADDING)
    if args.get("cross_entropy_loss_fusion") and args.get("cross_entropy_fusion_impl") == "linear":
        yield "--cross-entropy-fusion-impl linear would count the padding of the vocabulary"
    if args.get("has_varying_lengths") and args["sequence_parallel"]:
        yield "with sequence parallelism, samples of varying length cannot be padded"
    yield from context_obstacles(args, whole, degree)
    if args.get("mtp_num_layers") and args["hidden_size"] % degree:
        yield "multi-token prediction divides the hidden size among the ranks"
    if args["multi_latent_attention"] and args["transformer_impl"] == "local":
        yield "without Transformer Engine, the down projections of MLA are divided evenly"
    if args.get("fp8") or args.get("fp4"):
        yield from _fp8_obstacles(args, padded(whole, degree))
    if whole.experts and padded(whole, degree).sequence != whole.sequence:
        yield from _router_obstacles(args)


def context_obstacles(args: dict[str, Any], whole: Sizes, degree: int) -> Iterator[str]:
    """Yield why context parallelism rules out `degree`, by Megatron's `args` or a model config."""
    if whole.context == 1 or whole.tensor % degree == 0:
        return
    kinds = args.get("cp_comm_type") or "p2p"
    for kind in [kinds] if isinstance(kinds, str) else kinds:
        if kind != "p2p":
            yield f"--cp-comm-type is {kind}, and only p2p allows padded heads and sequences"
    if padded(whole, degree).sequence == whole.sequence:
        return
    for name in "attention_cp_layout", "linear_cp_layout", "cp_partition_mode":
        if (layout := args.get(name) or "zigzag") != "zigzag":
            flag = name.replace("_", "-")
            yield f"--{flag} is {layout}, and only zigzag allows a padded sequence"
    if args.get("dataloader_inter_document_masking"):
        yield "--dataloader-inter-document-masking cannot be padded with context parallelism"
    if args.get("position_embedding_type") == "mrope":
        yield "--position-embedding-type mrope cannot be padded with context parallelism"
    if args.get("mtp_num_layers") and imported_version() < (0, 21):
        yield "before megatron-core 0.21, --mtp-num-layers averages over each CP rank's own tokens"


def _fp8_obstacles(args: dict[str, Any], own: Sizes) -> Iterator[str]:
    """Yield the attention projections that FP8 or FP4 cannot multiply, since heads stay whole."""
    heads = own.heads // own.tensor
    groups = own.query_groups // own.tensor
    if args["multi_latent_attention"]:
        keys = args["qk_head_dim"]
        values = args["v_head_dim"]
        widths = [heads * it for it in (keys + args["qk_pos_emb_head_dim"], keys + values, values)]
    else:
        widths = [it * args["kv_channels"] for it in (heads, heads + 2 * groups)]
    precision = "FP4" if args.get("fp4") else "FP8"
    multiple = 32 if args.get("fp4") or args.get("fp8_recipe") == "mxfp8" else 16
    for width in widths:
        if width % multiple:
            yield (
                f"at TP{own.tensor}, an attention projection has {width} columns per rank, and "
                f"{precision} needs a multiple of {multiple}"
            )


def _router_obstacles(args: dict[str, Any]) -> Iterator[str]:
    """Yield the reasons why MoE routers would compute different results on a padded sequence.

    With padding, the last TP rank has fewer real tokens than the other ranks.
    """
    version = imported_version()
    if version < (0, 20):
        yield "before megatron-core 0.20, routers count the tokens that pad a sequence"
    if args.get("dataloader_inter_document_masking"):
        yield "routers would treat the padding of packed sequences as a sample"
    coefficients = args["moe_aux_loss_coeff"]
    has_aux_loss = any(coefficients) if isinstance(coefficients, list) else coefficients
    if has_aux_loss and args["calculate_per_token_loss"] and version < (0, 21):
        yield "before megatron-core 0.21, a per-token auxiliary loss needs equal tokens per rank"

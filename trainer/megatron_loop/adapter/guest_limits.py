"""Which jobs can run a damaged replica as a guest, and at which degrees. This reads only flags."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterator
from typing import Any

from everstep.ntp.layout.padding import Sizes, padded
from everstep.trainer.megatron_loop.adapter.fewer_replicas_limits import why_not

PRIVATE: tuple[str, ...] = ()

_QUANTIZED = "keeps weights in a form that cannot be cut anew"

# An argument that stands in the way whenever it is set, and why. Not every version has them all.
_FLAGS = {
    "hybrid_layer_pattern": "makes a model that is no GPTModel",
    "fp8_param_gather": _QUANTIZED,
    "fp4_param_gather": _QUANTIZED,
    "moe_expert_capacity_factor": "drops tokens by how many each rank has",
    "qk_clip": "would miss the attention logits of a guest's samples",
}


def sizes_of(args: Namespace) -> Sizes:
    """The sizes of the job with Megatron's validated `args`."""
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
    )


def why_no_guests(args: Namespace) -> str:
    """Why a damaged replica of this job must be dropped, as a clause; empty if it need not be."""
    flags = vars(args)
    found = (f"--{name.replace('_', '-')} {why}" for name, why in _FLAGS.items() if flags.get(name))
    return why_not(args) or next(found, "")


def degrees_of(args: Namespace) -> tuple[list[int], str]:
    """The tensor-parallel degrees that a guest may have, and why it may have no others."""
    sizes = sizes_of(args)
    obstacles = {
        degree: next(_obstacles(vars(args), sizes, degree), "")
        for degree in range(1, sizes.tensor + 1)
    }
    degrees = [degree for degree, why in obstacles.items() if not why]
    return degrees, next(filter(None, reversed(obstacles.values())), "")


def _obstacles(args: dict[str, Any], whole: Sizes, degree: int) -> Iterator[str]:
    from megatron.core import package_info

    if degree == whole.tensor:
        return
    if whole.experts and "sinkhorn" in args["moe_router_load_balancing_type"]:
        yield "sinkhorn routing depends on the tokens that each rank has"
    if whole.tensor % degree == 0:
        return
    for name in "experimental_attention_variant", "heterogeneous_layers_config_path":
        if args.get(name):
            yield f"the layers of --{name.replace('_', '-')} cannot be padded"
    if args["context_parallel_size"] > 1:
        yield "with context parallelism, heads and sequences cannot be padded"
    if args.get("mtp_num_layers") and args["hidden_size"] % degree:
        yield "multi-token prediction divides the hidden size among the ranks"
    if args["multi_latent_attention"] and args["transformer_impl"] == "local":
        yield "without Transformer Engine, the projections down of MLA are divided evenly"
    if whole.experts and padded(whole, degree).sequence != whole.sequence:
        if (package_info.MAJOR, package_info.MINOR) < (0, 20):
            yield "before megatron-core 0.20, routers count the tokens that pad a sequence"
        if args.get("dataloader_inter_document_masking"):
            yield "routers would take the padding of packed sequences for a sample"

"""Nemotron-H and Nemotron 3 Nano: each layer is one of Mamba 2, attention, an MLP and experts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.families.family import Family, Keys, Ours, Packed, Theirs

_SYMBOLS: Final = {
    **dict.fromkeys(("M", "mamba", "linear_attention"), "M"),
    **dict.fromkeys(("*", "attention", "full_attention"), "*"),
    **dict.fromkeys(("-", "mlp"), "-"),
    **dict.fromkeys(("E", "moe"), "E"),
}
_OF_MAMBA: Final = {
    "mamba_num_heads": "mamba_num_heads",
    "mamba_head_dim": "mamba_head_dim",
    "mamba_num_groups": "n_groups",
    "mamba_state_dim": "ssm_state_size",
}
_OF_EXPERTS: Final = {
    "num_moe_experts": "n_routed_experts",
    "moe_router_topk": "num_experts_per_tok",
    "moe_ffn_hidden_size": "moe_intermediate_size",
    "moe_shared_expert_intermediate_size": "moe_shared_expert_intermediate_size",
    "moe_router_topk_scaling_factor": "routed_scaling_factor",
}
_KEPT: Final = (
    *("chunk_size", "expand", "mamba_ssm_cache_dtype", "rescale_prenorm_residual"),
    *("time_step_floor", "time_step_max", "time_step_min"),
)
_UNUSED: Final = (
    *("moe_shared_expert_overlap", "norm_eps", "num_logits_to_keep", "time_step_rank"),
    *("mtp_hybrid_override_pattern", "mtp_layers_block_type", "num_nextn_predict_layers"),
    "use_mamba_kernels",
)


def _prepare(keys: Keys) -> None:
    kinds = keys.take("layers_block_type", "hybrid_override_pattern")
    if unknown := [kind for kind in kinds if kind not in _SYMBOLS]:
        raise ModelRefused(
            f"config.json has a layer of type {unknown[0]!r}, but everstep supports only mamba, "
            "attention, mlp and moe."
        )
    keys["hybrid_override_pattern"] = "".join(_SYMBOLS[kind] for kind in kinds)
    keys["num_hidden_layers"] = len(kinds)
    keys["head_dim"] = keys.take("head_dim", "attention_head_dim", default=128)
    # megatron-core's MambaMixer has this value built in.
    keys["rms_norm_eps"] = keys.choice("layer_norm_epsilon", 1e-5)


def _settings(keys: Keys, ours: Ours) -> Ours:
    pattern = keys.take("hybrid_override_pattern")[: ours["num_layers"]]
    keys.choice("mlp_hidden_act", "relu2")
    keys.take(*_KEPT, *_UNUSED, default=None)
    return {
        **_experts(keys, "E" in pattern),
        **_mamba(keys),
        "hybrid_layer_pattern": pattern,
        "activation": "squared_relu",
        "gated_linear_unit": False,
        "position_embedding_type": "none",
    }


def _mamba(keys: Keys) -> Ours:
    keys.choice("conv_kernel", 4)
    keys.choice("mamba_hidden_act", "silu")
    keys.choice("use_conv_bias", True)
    least, most = keys.take("time_step_limit", default=(0, None))
    # transformers 5 writes infinity as an object.
    if least or (isinstance(most, int | float) and most < 1e30):
        raise ModelRefused(
            f"config.json has time_step_limit [{least}, {most}], but megatron-core does not limit "
            "Mamba's time steps. Remove the key to train without a limit."
        )
    return {name: keys.take(theirs) for name, theirs in _OF_MAMBA.items()}


def _experts(keys: Keys, are_used: bool) -> Ours:
    latent = keys.pop("moe_latent_size", None)
    groups = keys.take("n_group", default=1)
    allowed = keys.take("topk_group", default=1)
    if not are_used:
        keys.take(*_OF_EXPERTS.values(), "n_shared_experts", "norm_topk_prob", default=None)
        return {}
    if latent:
        raise ModelRefused(
            f"config.json has moe_latent_size {latent}, but everstep's experts work on the hidden "
            "states and have no latent projections. Train this model on Megatron's loop."
        )
    keys.choice("n_shared_experts", 1)
    # megatron-core does not normalize the score of a single expert.
    keys.choice("norm_topk_prob", keys.get("num_experts_per_tok") != 1)
    return {name: keys.take(theirs) for name, theirs in _OF_EXPERTS.items()} | {
        "moe_router_score_function": "sigmoid",
        "moe_router_enable_expert_bias": True,
        "moe_router_num_groups": groups if allowed != groups else None,
        "moe_router_group_topk": allowed if allowed != groups else None,
        "moe_router_group_scores": 2,
    }


def _keys(ours: Ours, theirs: Theirs) -> Theirs:
    for name in ("hidden_act", "rope_theta", "rope_scaling", "rope_parameters"):
        del theirs[name]
    found = {key: ours[name] for name, key in _OF_MAMBA.items()} | {
        # Unlike layers_block_type, this is read by the model's own code too.
        "hybrid_override_pattern": ours["hybrid_layer_pattern"],
        # Some inference engines read rms_norm_eps instead, so that stays.
        "layer_norm_epsilon": theirs["rms_norm_eps"],
        "attention_head_dim": ours["kv_channels"],
        "mlp_hidden_act": "relu2",
        "conv_kernel": 4,
    }
    if "E" not in ours["hybrid_layer_pattern"]:
        return found
    return {
        **found,
        **{key: ours[name] for name, key in _OF_EXPERTS.items()},
        "n_shared_experts": 1,
        "n_group": ours["moe_router_num_groups"] or 1,
        "topk_group": ours["moe_router_group_topk"] or 1,
        "norm_topk_prob": ours["moe_router_topk"] > 1,
    }


def _packed(ours: Ours) -> Mapping[str, Packed]:
    """Return the layouts of Mamba's fused parameters. in_proj has the blocks z, x, B, C and dt."""
    heads = ours["mamba_num_heads"]
    inner = heads * ours["mamba_head_dim"]
    state = ours["mamba_num_groups"] * ours["mamba_state_dim"]
    return {
        "in_proj": Packed(["in_proj"] * 5, (inner, inner, state, state, heads)),
        "conv1d": Packed(["conv1d"] * 3, (inner, state, state)),
    }


NEMOTRON_H: Final = Family(
    "NemotronHForCausalLM",
    _settings,
    {
        "^embedding.word_embeddings": "backbone.embeddings",
        "^decoder.final_layernorm": "backbone.norm_f",
        "^decoder": "backbone",
        "input_layernorm|pre_mlp_layernorm": "norm",
        r"self_attention|\bmlp\b": "mixer",
        # Newer versions of megatron-core have no module for the convolution.
        "conv1d_": "conv1d.",
    },
    keys=_keys,
    defaults={"routed_scaling_factor": 1.0},
    prepare=_prepare,
    kept=_KEPT,
    packed=_packed,
)

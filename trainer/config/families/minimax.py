"""MiniMax-M2: experts with a sigmoid router, QK norms across all heads, and partial RoPE."""

from __future__ import annotations

from typing import Final

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.families.family import (
    Family,
    Keys,
    Ours,
    Theirs,
    expert_keys,
    experts,
    partial_rotary,
    partial_rotary_keys,
)
from everstep.trainer.config.families.llama import MIXTRAL

_FIXED: Final = {
    "use_qk_norm": True,
    "qk_norm_type": "per_layer",
    "use_routing_bias": True,
    "scoring_func": "sigmoid",
    "shared_intermediate_size": 0,
}
"""The values that transformers uses whatever config.json says. vLLM reads some of the keys."""


def _minimax_m2(keys: Keys, ours: Ours) -> Ours:
    for name, value in _FIXED.items():
        keys.choice(name, value)
    for kind in ("full_attention", "linear_attention", "mlp"):
        keys.choice(f"layernorm_{kind}_beta", 1.0)
    if any(attention != 1 for attention in keys.take("attn_type_list", default=())):
        raise ModelRefused(
            "config.json has values other than 1 in attn_type_list, but everstep supports "
            "MiniMax-M2 only with full attention in every layer."
        )
    # These describe modules that transformers does not build.
    keys.take("use_mtp", "num_mtp_modules", "mtp_transformer_layers", default=None)
    keys.take("mlp_intermediate_size", "shared_moe_mode", default=None)
    found = experts(keys, ours)
    channels = ours["kv_channels"]
    if found["moe_router_topk"] == 1:
        raise ModelRefused(
            "config.json has num_experts_per_tok 1, but megatron-core does not normalize the score "
            "of a single expert as MiniMax-M2 does. Set it to 2 or more."
        )
    return {
        **found,
        **partial_rotary(keys, keys.take("rotary_dim", default=channels) / channels),
        "qk_layernorm": True,
        "qk_layernorm_across_heads": True,
        "moe_router_score_function": "sigmoid",
        "moe_router_enable_expert_bias": True,
    }


def _minimax_m2_keys(ours: Ours, theirs: Theirs) -> Theirs:
    return {
        **_FIXED,
        **expert_keys(ours, "num_local_experts", "intermediate_size"),
        **partial_rotary_keys(ours, theirs),
        "rotary_dim": int(ours["kv_channels"] * ours["rotary_percent"]),
        "use_mtp": False,
    }


MINIMAX_M2: Final = Family(
    "MiniMaxM2ForCausalLM",
    _minimax_m2,
    {r"router\.expert_bias": "expert_bias", **MIXTRAL.tensor_names},
    keys=_minimax_m2_keys,
    defaults={"num_key_value_heads": 8, "head_dim": 128, "rope_theta": 5_000_000},
    expert_names=MIXTRAL.expert_names,
)

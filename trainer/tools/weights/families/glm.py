"""GLM-4.5 to GLM-4.7: DeepSeek V3's experts with grouped-query attention."""

from __future__ import annotations

from typing import Final

from everstep.trainer.tools.weights.families.family import (
    Family,
    Keys,
    Ours,
    Theirs,
    expert_keys,
    experts,
)

_ROTATED: Final = "partial_rotary_factor"


def _glm4_moe(keys: Keys, ours: Ours) -> Ours:
    first = keys.take("first_k_dense_replace", default=1)
    found = experts(keys, ours, lambda n: n >= first)
    # megatron-core does not normalize the score of a single expert.
    keys.setdefault("norm_topk_prob", True)
    keys.choice("norm_topk_prob", found["moe_router_topk"] != 1)
    # The weights of multi-token prediction are not read.
    keys.take("num_nextn_predict_layers", "num_mtp_layers", default=None)
    groups = keys.take("n_group", default=1)
    allowed = keys.take("topk_group", default=1)
    if groups != allowed:
        found |= {
            "moe_router_num_groups": groups,
            "moe_router_group_topk": allowed,
            "moe_router_group_scores": 2,
        }
    shared = int(keys.take("n_shared_experts", default=1)) * int(found["moe_ffn_hidden_size"])
    rotated = keys.take(_ROTATED, default=0.5)
    for section in filter(keys.get, ("rope_parameters", "rope_scaling")):
        keys[section] = rope = Keys(keys[section])
        rotated = rope.take(_ROTATED, default=rotated)
    return {
        **found,
        "rotary_percent": float(rotated),
        "add_qkv_bias": keys.take("attention_bias", default=False),
        "qk_layernorm": keys.take("use_qk_norm", default=False),
        "moe_shared_expert_intermediate_size": shared or None,
        "moe_router_score_function": "sigmoid",
        "moe_router_enable_expert_bias": True,
        "moe_router_topk_scaling_factor": keys.take("routed_scaling_factor", default=1.0),
    }


def _glm4_moe_keys(ours: Ours, theirs: Theirs) -> Theirs:
    shared = ours["moe_shared_expert_intermediate_size"] or 0
    rotated = {_ROTATED: float(ours["rotary_percent"])}
    return {
        **expert_keys(ours, "n_routed_experts"),
        **rotated,
        "rope_parameters": theirs["rope_parameters"] | rotated,
        "attention_bias": bool(ours["add_qkv_bias"]),
        "use_qk_norm": bool(ours["qk_layernorm"]),
        "first_k_dense_replace": [*ours["moe_layer_freq"], 1].index(1),
        # transformers always builds a shared expert, and would miss its tensors.
        "n_shared_experts": shared // ours["moe_ffn_hidden_size"] or 1,
        "routed_scaling_factor": float(ours["moe_router_topk_scaling_factor"]),
        "n_group": ours["moe_router_num_groups"] or 1,
        "topk_group": ours["moe_router_group_topk"] or 1,
        "norm_topk_prob": ours["moe_router_topk"] > 1,
        "num_nextn_predict_layers": 0,
    }


GLM4_MOE: Final = Family(
    "Glm4MoeForCausalLM",
    _glm4_moe,
    _glm4_moe_keys,
    defaults={"num_key_value_heads": 8, "moe_intermediate_size": 1408},
)

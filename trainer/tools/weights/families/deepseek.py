"""DeepSeek V2 and V3: latent attention and shared experts."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from everstep.trainer.tools.weights.families.family import (
    Family,
    Keys,
    Ours,
    Theirs,
    expert_keys,
    experts,
)


def _deepseek(keys: Keys, ours: Ours) -> Ours:
    first = keys.take("first_k_dense_replace")
    step = keys.pop("moe_layer_freq", 1)
    found = experts(keys, ours, lambda n: n >= first and n % step == 0)
    keys.choice("rope_interleave", True)
    keys.pop("qk_head_dim", None)  # the sum of two others
    shared = int(keys.take("n_shared_experts", default=0)) * int(found["moe_ffn_hidden_size"])
    balance = "seq_aux_loss" if keys.pop("seq_aux", True) else "aux_loss"
    return found | {
        "multi_latent_attention": True,
        "qk_layernorm": True,
        "kv_channels": keys["qk_rope_head_dim"],
        "q_lora_rank": keys.pop("q_lora_rank", 1536),
        "kv_lora_rank": keys.take("kv_lora_rank"),
        "qk_head_dim": keys.take("qk_nope_head_dim"),
        "qk_pos_emb_head_dim": keys.take("qk_rope_head_dim"),
        "v_head_dim": keys.take("v_head_dim"),
        "moe_shared_expert_intermediate_size": shared or None,
        "moe_router_topk_scaling_factor": keys.take("routed_scaling_factor"),
        "moe_router_num_groups": keys.pop("n_group", None),
        "moe_router_group_topk": keys.pop("topk_group", None),
        "moe_router_load_balancing_type": balance,
    }


def _deepseek_v2(keys: Keys, ours: Ours) -> Ours:
    keys.choice("scoring_func", "softmax")
    if keys.choice("topk_method", "greedy", "group_limited_greedy") == "greedy":
        keys.update(n_group=None, topk_group=None)
    return _deepseek(keys, ours) | {"moe_router_pre_softmax": True, "moe_router_group_scores": 1}


def _deepseek_v3(keys: Keys, ours: Ours) -> Ours:
    keys.choice("scoring_func", "sigmoid")
    keys.choice("topk_method", "noaux_tc")
    # megatron-core does not normalize the score of a single expert, so such an export has false.
    is_single = keys.get("num_experts_per_tok") == 1
    keys.choice("norm_topk_prob", *((True, False) if is_single else (True,)))
    # The weights of multi-token prediction are not read.
    keys.take("num_nextn_predict_layers", "num_mtp_layers", default=None)
    return _deepseek(keys, ours) | {
        "moe_router_score_function": "sigmoid",
        "moe_router_enable_expert_bias": True,
        "moe_router_group_scores": 2,
    }


def _deepseek_keys(ours: Ours) -> Theirs:
    found = expert_keys(ours, "n_routed_experts")
    shared = ours["moe_shared_expert_intermediate_size"] or 0
    return {
        "aux_loss_alpha": found.pop("router_aux_loss_coef"),
        **found,
        "seq_aux": ours.get("moe_router_load_balancing_type") == "seq_aux_loss",
        "first_k_dense_replace": [*ours["moe_layer_freq"], 1].index(1),
        "moe_layer_freq": 1,
        # transformers always builds a shared expert, and would miss its tensors.
        "n_shared_experts": shared // ours["moe_ffn_hidden_size"] or 1,
        "routed_scaling_factor": float(ours["moe_router_topk_scaling_factor"]),
        "n_group": ours["moe_router_num_groups"] or 1,
        "topk_group": ours["moe_router_group_topk"] or 1,
        "num_key_value_heads": ours["num_attention_heads"],
        "head_dim": ours["qk_pos_emb_head_dim"],
        "q_lora_rank": ours["q_lora_rank"],
        "kv_lora_rank": ours["kv_lora_rank"],
        "qk_nope_head_dim": ours["qk_head_dim"],
        "qk_rope_head_dim": ours["qk_pos_emb_head_dim"],
        "v_head_dim": ours["v_head_dim"],
        "attention_bias": False,
    }


def _deepseek_v2_keys(ours: Ours, _theirs: Theirs) -> Theirs:
    return _deepseek_keys(ours) | {
        "scoring_func": "softmax",
        "topk_method": "group_limited_greedy" if ours["moe_router_group_topk"] else "greedy",
        "norm_topk_prob": False,
    }


def _deepseek_v3_keys(ours: Ours, _theirs: Theirs) -> Theirs:
    return _deepseek_keys(ours) | {
        "scoring_func": "sigmoid",
        "topk_method": "noaux_tc",
        "norm_topk_prob": ours["moe_router_topk"] > 1,
        "num_nextn_predict_layers": 0,
    }


DEEPSEEK_V2: Final = Family("DeepseekV2ForCausalLM", _deepseek_v2, _deepseek_v2_keys)
DEEPSEEK_V3: Final = Family("DeepseekV3ForCausalLM", _deepseek_v3, _deepseek_v3_keys)
KIMI_K2: Final = replace(DEEPSEEK_V3, same_as="deepseek_v3")

"""Every family at a small size, as arguments of its configuration in transformers.

An entry of FAMILIES is added to SIZES.
"""

SIZES = {
    "num_hidden_layers": 2,
    "hidden_size": 32,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 8,
    "intermediate_size": 20,
    "vocab_size": 256,
}
SCALED = {"factor": 4.0, "original_max_position_embeddings": 64}
QWEN = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 6}
DEEPSEEK = {
    "num_key_value_heads": 4,
    "n_routed_experts": 8,
    "num_experts_per_tok": 3,
    "moe_intermediate_size": 6,
    "n_group": 4,
    "topk_group": 2,
    "first_k_dense_replace": 1,
    "q_lora_rank": 10,
    "kv_lora_rank": 12,
    "qk_nope_head_dim": 6,
    "qk_rope_head_dim": 8,
    "v_head_dim": 5,
}
FAMILIES = {
    "llama": {
        "rope_scaling": SCALED
        | {"rope_type": "llama3", "low_freq_factor": 1.0, "high_freq_factor": 4.0}
    },
    "llama4_text": {
        "num_local_experts": 4,
        "intermediate_size_mlp": 12,
        "no_rope_layer_interval": 2,
        "interleave_moe_layer_step": 2,
    },
    "mistral": {"sliding_window": 4},
    "mixtral": {},
    "qwen2": {"tie_word_embeddings": True},
    "qwen2_moe": QWEN | {"shared_expert_intermediate_size": 10},
    "qwen3": {},
    "qwen3_moe": QWEN | {"norm_topk_prob": True},
    "deepseek_v2": DEEPSEEK | {"q_lora_rank": None, "topk_method": "group_limited_greedy"},
    "deepseek_v3": DEEPSEEK
    | {
        "num_nextn_predict_layers": 0,
        "rope_scaling": SCALED | {"rope_type": "yarn", "mscale": 1.0, "mscale_all_dim": 1.0},
    },
    "gpt_oss": {"num_local_experts": 6, "sliding_window": 4},
    "gemma": {},
    "gemma2": {"sliding_window": 4},
    "smollm3": {"no_rope_layer_interval": 2, "pad_token_id": None},
    "glm4_moe": {
        "n_routed_experts": 8,
        "num_experts_per_tok": 3,
        "moe_intermediate_size": 6,
        "n_group": 4,
        "topk_group": 2,
        "routed_scaling_factor": 2.5,
        "attention_bias": True,
        "use_qk_norm": True,
    },
}


def small_config(family):
    """The arguments for a family."""
    return SIZES | FAMILIES[family]

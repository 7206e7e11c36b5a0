"""Every family at a small size, as arguments of its configuration in transformers.

An entry of FAMILIES is added to SIZES, and the value `...` leaves one of those out.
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
DELTA_NET = {
    "layer_types": ["linear_attention", "full_attention"],
    "head_dim": 16,
    "linear_key_head_dim": 6,
    "linear_value_head_dim": 4,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
}
SHARED_QWEN = QWEN | {"shared_expert_intermediate_size": 10}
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
    "nemotron_h": {
        "num_hidden_layers": ...,
        "hybrid_override_pattern": "M*-E",
        "mamba_num_heads": 4,
        "mamba_head_dim": 6,
        "n_groups": 2,
        "ssm_state_size": 5,
        "n_routed_experts": 4,
        "moe_intermediate_size": 6,
        "moe_shared_expert_intermediate_size": 10,
        "routed_scaling_factor": 2.5,
    },
    "qwen3_next": DELTA_NET | SHARED_QWEN,
    # Queries, keys and values are of one size here, as in the smallest models.
    "qwen3_5_text": DELTA_NET | {"linear_value_head_dim": 6, "linear_num_value_heads": 2},
    "qwen3_5_moe_text": DELTA_NET | SHARED_QWEN | {"intermediate_size": ...},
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
    "gemma3_text": {
        "sliding_window": 4,
        "sliding_window_pattern": 2,
        "query_pre_attn_scalar": 12,
        "rope_local_base_freq": 30.0,
        "rope_scaling": {"rope_type": "linear", "factor": 8.0},
    },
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
    "olmo2": {},
    "olmo3": {
        "sliding_window": 4,
        "layer_types": ["sliding_attention", "full_attention"],
        "max_position_embeddings": 256,
        "rope_scaling": SCALED | {"rope_type": "yarn"},
    },
    "minimax_m2": {"num_local_experts": 4, "num_experts_per_tok": 2, "rotary_dim": 4},
}
WITHOUT_TRANSFORMERS_4 = {"minimax_m2", "nemotron_h", "qwen3_5_text", "qwen3_5_moe_text"}
"""The families that transformers 4.57 lacks."""

GPT = {"num_layers": 2, "hidden_size": 32, "num_attention_heads": 4, "ffn_hidden_size": 20}
LATENT = {"q_lora_rank": 10, "kv_lora_rank": 12, "qk_head_dim": 6, "qk_pos_emb_head_dim": 8}
LATENT |= {"v_head_dim": 5, "multi_latent_attention": True}
OF_JOB_FILES = {
    "biases_and_scaled_rope": (
        "llama",
        GPT | {"add_bias_linear": True, "rotary_base": 500, "megatron": {"rope_scaling": True}},
    ),
    "yarn": (
        "qwen3",
        GPT
        | {
            "qk_layernorm": True,
            "megatron": {"position_embedding_type": "yarn", "yarn_rotary_scaling_factor": 4.0},
        },
    ),
    "some_windows": (
        "qwen2",
        GPT
        | {"megatron": {"add_qkv_bias": True, "window_size": [3, 0], "window_attn_skip_freq": 2}},
    ),
    "some_experts": (
        "qwen3_moe",
        GPT
        | {"qk_layernorm": True, "num_moe_experts": 4}
        | {"megatron": {"moe_layer_freq": 2, "moe_router_pre_softmax": True}},
    ),
    "latent_defaults": (
        "deepseek_v3",
        GPT
        | {"qk_layernorm": True, "num_moe_experts": 4, "layernorm_epsilon": 1e-6}
        | {
            "megatron": LATENT
            | {"moe_router_score_function": "sigmoid", "moe_router_enable_expert_bias": True}
            | {"moe_shared_expert_intermediate_size": 40}
        },
    ),
}
"""Models without a config.json that rely on megatron-core's defaults and patterns: the family of
each, and its section `model`."""


def small_config(family):
    """The arguments for a family."""
    return {name: each for name, each in (SIZES | FAMILIES[family]).items() if each is not ...}

"""A small ``model`` section for each model family. No atom count is divisible by 3."""

SIZES = {
    "num_layers": 2,
    "hidden_size": 24,
    "num_attention_heads": 10,
    "num_query_groups": 5,
    "kv_channels": 4,
    "ffn_hidden_size": 26,
    "init_method_std": 0.1,
}
EXPERTS = SIZES | {"num_moe_experts": 8, "moe_ffn_hidden_size": 8}
LATENT = {
    "multi_latent_attention": True,
    "q_lora_rank": 10,
    "kv_lora_rank": 11,
    "qk_head_dim": 6,
    "qk_pos_emb_head_dim": 4,
    "v_head_dim": 5,
}
WINDOWS = {"window_size": [4, 0], "window_attn_skip_freq": 2}
OLMO_NORMS = {"pre_layernorm": False, "post_layernorm": True, "qk_layernorm_across_heads": True}


def model(sizes, **megatron):
    return sizes | {"megatron": megatron}


FAMILIES = {
    "deepseek_v3": model(
        EXPERTS | {"num_query_groups": 10, "qk_layernorm": True, "moe_router_topk": 3},
        **LATENT,
        moe_layer_freq=[0, 1],
        moe_shared_expert_intermediate_size=10,
        moe_router_score_function="sigmoid",
        moe_router_enable_expert_bias=True,
        moe_router_bias_update_rate=0.02,
        moe_router_num_groups=4,
        moe_router_group_topk=2,
        moe_router_topk_scaling_factor=2.5,
        moe_router_load_balancing_type="seq_aux_loss",
        moe_aux_loss_coeff=0.1,
        mtp_num_layers=1,
    ),
    "qwen3_moe": model(
        EXPERTS | {"qk_layernorm": True}, moe_aux_loss_coeff=0.1, moe_z_loss_coeff=0.01
    ),
    "gpt_oss": model(
        EXPERTS | {"add_bias_linear": True, "activation": "quick_gelu"},
        softmax_type="learnable",
        window_size=[4, 0],
        window_attn_skip_freq=2,
        glu_linear_offset=1.0,
        activation_func_clamp_value=0.7,
        position_embedding_type="yarn",
        yarn_rotary_scaling_factor=32.0,
    ),
    "llama_3_1": model(SIZES | {"rotary_base": 500_000}, rope_scaling=True),
    "hybrid": model(EXPERTS | {"num_layers": 4}, hybrid_layer_pattern="*-*E"),
    "own_module": {"provider": "examples.custom_model.my_model:provider"},
}
OTHERS = {
    "deepseek_v2_lite": model(
        EXPERTS | {"num_query_groups": 10}, **LATENT | {"q_lora_rank": None, "rope_type": "rope"}
    ),
    "qwen2_moe": model(
        EXPERTS,
        add_qkv_bias=True,
        moe_router_pre_softmax=True,
        moe_shared_expert_intermediate_size=10,
        moe_shared_expert_gate=True,
    ),
    "gemma_2": model(
        SIZES | {"activation": "gelu_tanh", "untie_embeddings_and_output_weights": False},
        layernorm_zero_centered_gamma=True,
        embedding_multiplier=5.0,
        attn_logit_softcapping=2.0,
        final_logit_softcapping=3.0,
        post_layernorm=True,
    ),
    "gemma_3": model(
        SIZES | {"qk_layernorm": True},
        **WINDOWS,
        window_rotary_base=30,
        seq_len_interpolation_factor=8.0,
        layernorm_zero_centered_gamma=True,
        post_layernorm=True,
    ),
    "olmo_3": model(
        SIZES | {"qk_layernorm": True},
        **WINDOWS,
        **OLMO_NORMS,
        window_rotary_base="same",
        position_embedding_type="yarn",
        yarn_rotary_scaling_factor=8.0,
    ),
    "olmo_2": model(SIZES | {"qk_layernorm": True}, **OLMO_NORMS),
    "llama_4": model(
        EXPERTS | {"moe_router_topk": 1},
        moe_router_score_function="sigmoid",
        moe_apply_probs_on_input=True,
        qk_l2_norm=True,
        no_rope_freq=2,
        rope_scaling_band=[1, 2, 64],
    ),
    "gpt_2": model(SIZES | {"add_bias_linear": True}, position_embedding_type="learned_absolute"),
    "blocks_of_columns": model(SIZES, columns_per_atom=2),
    "unlike_layers": {"provider": "providers:unlike_layers"},
    "bridge": {"provider": "providers:bridged"},
}

"""config.json in both directions, without weights. tests/e2e/weights compares the logits."""

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from everstep.elastic.config.limits import MAX_LAYERS
from everstep.trainer.tools.weights.families.table import FAMILIES
from everstep.trainer.tools.weights.hf_config import hf_config
from everstep.trainer.tools.weights.hf_fields import fields_of
from everstep.trainer.tools.weights.megatron_flags import flags_of
from tests.e2e.weights.small_models import small_config

LLAMA = {
    "model_type": "llama", "num_hidden_layers": 2, "hidden_size": 32, "num_attention_heads": 4,
    "intermediate_size": 20, "vocab_size": 256, "rms_norm_eps": 1e-6,
    "max_position_embeddings": 64,
}  # fmt: skip
EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2}
DEEPSEEK = LLAMA | EXPERTS | {
    "model_type": "deepseek_v3", "first_k_dense_replace": 1, "n_shared_experts": 1,
    "kv_lora_rank": 8, "qk_nope_head_dim": 8, "qk_rope_head_dim": 8, "v_head_dim": 8,
    "routed_scaling_factor": 2.5,
}  # fmt: skip


def exported(source, length=16, **changes):
    return hf_config(fields_of(source) | changes, length, source)


def test_an_export_says_what_was_trained_in_both_spellings():
    rope = {"rope_type": "linear", "factor": 2.0}
    source = LLAMA | {"rope_parameters": rope | {"rope_theta": 1e4}, "attention_dropout": 0.1}
    found = exported(source | {"auto_map": {"AutoConfig": "mine.Config"}}, 128, rotary_base=500)
    assert (found["rope_theta"], found["rope_scaling"]) == (500, rope | {"type": "linear"})
    assert found["rope_parameters"] == rope | {"rope_theta": 500}
    assert (found["max_position_embeddings"], found["attention_dropout"]) == (128, 0.1)
    assert found["architectures"] == ["LlamaForCausalLM"] and "auto_map" not in found
    assert exported(source)["max_position_embeddings"] == 64


def test_a_model_keeps_its_family_until_it_is_of_another():
    mistral = LLAMA | {"model_type": "mistral", "sliding_window": None}
    assert exported(mistral)["model_type"] == "mistral"
    assert exported(mistral, qk_layernorm=True)["model_type"] == "qwen3"


def test_llama_4_keeps_what_only_longer_sequences_show():
    source = LLAMA | {"model_type": "llama4_text", "num_experts": 4, "intermediate_size_mlp": 8}
    found = exported(source | {"floor_scale": 32})
    assert (found["attention_chunk_size"], found["floor_scale"]) == (8192, 32)
    assert found["attn_temperature_tuning"] is True


@pytest.mark.parametrize(
    ("source", "changes", "said"),
    [
        (
            LLAMA,
            {"rotary_percent": 0.5},
            "llama, but the model has rotary_percent 0.5 instead of 1.0.$",
        ),
        (
            LLAMA,
            {"softmax_scale": 0.1},
            "llama, but the model has softmax_scale 0.1 instead of 0.35",
        ),
        (LLAMA, {"normalization": "LayerNorm"}, "normalization LayerNorm instead of RMSNorm.$"),
        (LLAMA, {"window_size": [3, 1]}, "window_size"),
        (LLAMA, {"position_embedding_type": "yarn", "yarn_mscale": 0.7}, "yarn_mscale 0.7"),
        (LLAMA, {"hybrid_layer_pattern": "M*"}, "hybrid_layer_pattern M"),
        (LLAMA, {"hybrid_override_pattern": "M*"}, "hybrid_override_pattern M"),
        (LLAMA, {"experimental_attention_variant": "gdn"}, "experimental_attention_variant gdn"),
        (LLAMA, {"pre_layernorm": False}, "pre_layernorm False"),
        (LLAMA, {"window_size": [3, 0], "window_rotary_base": 100}, "window_rotary_base 100"),
        (DEEPSEEK, {"attention_latent_norm_epsilon": 0.1}, "attention_latent_norm_epsilon 0.1"),
        (DEEPSEEK, {"moe_layer_freq": [1, 0]}, "deepseek_v3, but the model has moe_layer_freq"),
        (DEEPSEEK, {"moe_shared_expert_intermediate_size": None}, "intermediate_size None"),
    ],
)
def test_another_model_is_refused_with_what_differs(source, changes, said):
    with pytest.raises(ValueError, match=said):
        exported(source, **changes)


@pytest.mark.parametrize(
    ("known", "other"),
    [
        (DEEPSEEK, {"model_type": "kimi_k2", "quantization_config": {"quant_method": "fp8"}}),
        (LLAMA | EXPERTS | {"model_type": "qwen3_moe"}, {"use_qk_norm": True}),
        (
            LLAMA | {"model_type": "qwen2"},
            {"model_type": "mimo", "attention_bias": True, "num_nextn_predict_layers": 1},
        ),
    ],
)
def test_a_known_architecture_is_accepted_under_another_name(known, other):
    multimodal = {"model_type": "any", "text_config": known | other | {"top_k": 50}}
    for config in (known | other, multimodal):
        assert fields_of(config) == fields_of(known)
        assert exported(config) == exported(known)


def test_the_latent_epsilon_that_megatron_saves_is_accepted_if_it_is_that_of_the_other_norms():
    assert exported(DEEPSEEK, attention_latent_norm_epsilon=1e-6) == exported(DEEPSEEK)


def test_a_single_experts_score_is_exported_as_not_normalized():
    single = DEEPSEEK | {"num_experts_per_tok": 1, "norm_topk_prob": True}
    assert exported(single)["norm_topk_prob"] is False


def test_megatrons_patterns_and_defaults_are_spelled_out():
    window = {"window_size": (3, 0), "window_attn_skip_freq": 2}
    found = exported(LLAMA, add_qkv_bias=True, **window)
    assert (found["model_type"], found["sliding_window"]) == ("qwen2", 4)
    assert found["layer_types"] == ["sliding_attention", "full_attention"]
    found = exported(LLAMA, qk_layernorm=True, num_moe_experts=4, moe_layer_freq=2)
    assert (found["model_type"], found["mlp_only_layers"]) == ("qwen3_moe", [1])
    found = exported(DEEPSEEK, rope_type=None, rotary_scaling_factor=None)["rope_parameters"]
    assert (found["rope_type"], found["factor"]) == ("yarn", 40)


def small(family, **keys):
    base = FAMILIES[family].same_as or family
    # transformers fills these in when it saves a configuration.
    usual = {
        "gemma2": {"query_pre_attn_scalar": 8},
        "gpt_oss": {"num_experts_per_tok": 2},
        "mixtral": EXPERTS,
        "deepseek_v2": {"routed_scaling_factor": 1.0},
        "deepseek_v3": {"routed_scaling_factor": 1.0},
    }.get(base, {})
    return {"model_type": family, "rms_norm_eps": 1e-6} | usual | small_config(base) | keys


@pytest.mark.parametrize(
    ("config", "words"),
    [
        (DEEPSEEK | {"norm_topk_prob": False}, "norm_topk_prob False"),
        (small("glm4_moe", norm_topk_prob=False), "norm_topk_prob False"),
        (small("glm4_moe", rope_scaling={"rope_type": "yarn", "factor": 4.0}), "'yarn'"),
        (LLAMA | {"rope_scaling": {"type": "dynamic"}}, "has type 'dynamic'"),
        (LLAMA | {"attention_bias": True}, "mlp_bias False"),
        (LLAMA | {"num_key_value_heads": 3}, "must divide num_attention_heads"),
        (LLAMA | {"num_hidden_layers": 10**9}, "num_hidden_layers is .* the limit"),
        (DEEPSEEK | {"num_experts": 10**6}, "2,000,000 experts, above the limit"),
        (LLAMA | {"rms_norm_eps": "1 --lr 9"}, "layernorm_epsilon is .* must be a number"),
    ],
)
def test_what_megatron_would_compute_wrongly_is_refused(config, words):
    with pytest.raises(ValueError, match=words):
        fields_of(config)


KEYS = [*DEEPSEEK, "decoder_sparse_step", "mlp_only_layers", "layer_types", "sliding_window"]
KEYS += ["rope_scaling", "rope_theta", "query_pre_attn_scalar", "head_dim", "n_group", "topk_group"]
KEYS.remove("model_type")
ODD_VALUES = [0, -1, 10**10, 10**400, 1e300, float("nan"), "text", [[1]], {"a": 1}, None, True]


@settings(derandomize=True, max_examples=300)
@given(st.sampled_from([*FAMILIES]), st.sampled_from(KEYS), st.sampled_from(ODD_VALUES))
@example("gemma2", "query_pre_attn_scalar", -1)
@example("qwen3_moe", "decoder_sparse_step", 0)
def test_any_value_in_a_config_json_gives_flags_of_a_bounded_model_or_is_refused(
    family, key, value
):
    try:
        fields = fields_of(small(family, **{key: value}))
    except ValueError:
        return
    assert fields["num_layers"] <= MAX_LAYERS
    assert "text" not in " ".join(flags_of(fields, 8).lines)

"""config.json in both directions, without weights. tests/e2e/weights compares the logits."""

import pytest

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.hf import model_of, settings_of, text_tensor
from everstep.trainer.weights.hf_config import hf_config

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
    model = model_of(source)
    fields = model.as_megatron() | model.megatron | {"vocab_size": model.vocab_size}
    return hf_config(fields | changes, length, source)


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
        (DEEPSEEK, {"moe_layer_freq": [1, 0]}, "deepseek_v3, but the model has moe_layer_freq"),
        (DEEPSEEK, {"moe_shared_expert_intermediate_size": None}, "intermediate_size None"),
    ],
)
def test_another_model_is_refused_with_what_differs(source, changes, said):
    with pytest.raises(ModelRefused, match=said):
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
        assert settings_of(config, None, 0) == settings_of(known, None, 0)
        assert exported(config) == exported(known)


def test_configurations_that_earlier_versions_accepted_give_the_same_model():
    qwen, single = LLAMA | {"model_type": "qwen3"}, DEEPSEEK | {"num_experts_per_tok": 1}
    assert settings_of(qwen | {"use_qk_norm": False}, None, 0) == settings_of(qwen, None, 0)
    assert exported(single | {"norm_topk_prob": True})["norm_topk_prob"] is False
    with pytest.raises(ModelRefused, match="norm_topk_prob False"):
        settings_of(DEEPSEEK | {"norm_topk_prob": False}, None, 0)


def test_only_the_tensors_of_the_text_model_are_read():
    stored = ["language_model.model.norm.weight", "model.language_model.norm.weight"]
    stored += ["lm_head.weight", "model.visual.norm.weight", "mtp.fc.weight"]
    names = [text_tensor({"text_config": LLAMA}, each) for each in stored]
    assert names == ["model.norm.weight", "model.norm.weight", "lm_head.weight", None, None]
    assert text_tensor(LLAMA, "model.mtp_layers.0.input_proj.weight") is None


@pytest.mark.parametrize(
    ("keys", "meant"),
    [
        ({"model_type": "LLAMA"}, "llama"),
        ({"model_type": "qwen3-moe"}, "qwen3_moe"),
        ({"model_type": "mine", "architectures": ["MistralForCausalLM"]}, "mistral"),
        ({"model_type": "deepseek_v4"}, None),
        ({"model_type": "bert"}, None),
    ],
)
def test_a_suggestion_is_another_spelling_and_never_another_model(keys, meant):
    said = rf"supported. Did you mean {meant}\?" if meant else r"supported\. The"
    with pytest.raises(ModelRefused, match=said):
        settings_of(LLAMA | keys, None, 0)

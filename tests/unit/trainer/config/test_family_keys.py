"""Spellings that published configurations have and transformers 5 does not save, and refusals."""

import pytest

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.hf import model_of
from everstep.trainer.weights.hf_config import hf_config
from tests.e2e.weights.small_models import small_config


def model(family, **keys):
    return model_of({"model_type": family, "rms_norm_eps": 1e-6} | small_config(family) | keys)


def test_gemma_3_may_leave_out_its_defaults():
    text = {"model_type": "gemma3_text", "num_hidden_layers": 7, "sliding_window": 1024}
    text["rope_scaling"] = {"rope_type": "linear", "factor": 8.0}
    found = model_of({"model_type": "gemma3", "text_config": text})
    assert (found.rotary_base, found.kv_channels, found.vocab_size) == (10**6, 256, 262_208)
    assert not found.untie_embeddings_and_output_weights
    assert found.megatron["window_attn_skip_freq"] == [1, 1, 1, 1, 1, 0, 1]
    assert found.megatron["window_rotary_base"] == 10_000
    assert found.megatron["seq_len_interpolation_factor"] == 8


def test_minimax_gives_its_rotated_channels_as_a_count():
    assert model("minimax_m2", rotary_dim=2, attn_type_list=[1, 1]).rotary_percent == 0.25


def test_an_export_of_nemotron_h_has_its_epsilon_under_both_names():
    ours = model("nemotron_h", num_experts_per_tok=2)
    found = hf_config(ours.as_megatron() | ours.megatron | {"vocab_size": ours.vocab_size}, 8)
    assert found["layer_norm_epsilon"] == found["rms_norm_eps"] == 1e-5


def sliding(**rope):
    return {"rope_parameters": {"sliding_attention": rope}}


@pytest.mark.parametrize(
    ("family", "keys", "words"),
    [
        ("gemma3_text", {"attn_logit_softcapping": 50.0}, "attn_logit_softcapping 50"),
        ("gemma3_text", {"use_bidirectional_attention": True}, "use_bidirectional_attention"),
        ("gemma3_text", sliding(rope_type="linear", factor=2.0), "rope_type 'linear'"),
        ("olmo3", sliding(rope_theta=100), "100 for sliding_attention and 500000 for full"),
        ("olmo2", {"attention_bias": True}, "attention_bias"),
        ("glm4_moe", {"norm_topk_prob": False}, "norm_topk_prob False"),
        ("glm4_moe", {"rope_scaling": {"rope_type": "yarn", "factor": 4.0}}, "'yarn'"),
        ("minimax_m2", {"attn_type_list": [1, 0]}, "attn_type_list"),
        ("minimax_m2", {"qk_norm_type": "per_head"}, "qk_norm_type 'per_head'"),
        ("minimax_m2", {"num_experts_per_tok": 1}, "num_experts_per_tok 1"),
    ],
)
def test_what_would_be_computed_wrongly_is_refused(family, keys, words):
    with pytest.raises(ModelRefused, match=words):
        model(family, **keys)

"""The errors and warnings of `--to torch_dist`.

tests/gpu/stock_megatron/test_exports.py loads the export in Megatron.
"""

import json
from types import SimpleNamespace

import pytest
import torch

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.ntp.uneven.model.measure import measure
from everstep.trainer.config.file import load_settings
from everstep.trainer.model.torch_records import read_records
from everstep.trainer.own_loop.model.provider import definition_of
from everstep.trainer.own_loop.model.request import request_of
from everstep.trainer.weights.torch_dist import FLAGS, write_torch_dist

SIZES = {"num_layers": 2, "hidden_size": 32, "num_attention_heads": 4}
MIXTRAL = {
    "model_type": "mixtral",
    "num_hidden_layers": 2,
    "hidden_size": 32,
    "num_attention_heads": 4,
    "num_key_value_heads": 4,
    "intermediate_size": 16,
    "vocab_size": 256,
    "rms_norm_eps": 1e-5,
    "num_local_experts": 4,
    "num_experts_per_tok": 2,
}


def export(model, out):
    train = {"steps": 1, "global_batch_size": 1, "micro_batch_size": 1, "seq_length": 8}
    job = {"model": model, "train": train, "parallel": {"tensor": 1, "replicas": 1}}
    config = load_settings(job, "the job")
    zeros = SimpleNamespace(whole=lambda spec, dtype: torch.zeros(spec.shape, dtype=dtype))
    specs = measure(definition_of(request_of(config))).tensors
    write_torch_dist(zeros, specs, config, torch.float32, out, lambda: None)
    return {
        i.fqn: p.offset for i, p in read_records(out / "release/.metadata").storage_data.items()
    }


@pytest.mark.parametrize(
    ("model", "layer"),
    [
        ({"hf": "mixtral", "hf_config": json.dumps(MIXTRAL)}, "decoder.layers"),
        (
            SIZES | {"num_moe_experts": 4, "megatron": {"moe_layer_freq": [1, 1]}},
            "decoder.layers.1",
        ),
    ],
)
def test_the_norm_before_experts_is_stored_once_for_both_kinds_of_layers(tmp_path, model, layer):
    places = export(model, tmp_path)
    engine, local = f"{layer}.pre_mlp_layernorm.weight", f"{layer}.mlp.linear_fc1.layer_norm_weight"
    assert places[engine] == places[local]
    is_stacked = layer == "decoder.layers"
    assert ("--moe-layer-freq" in (tmp_path / FLAGS).read_text()) != is_stacked


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"pre_layernorm": False, "post_layernorm": True}, "it has pre_layernorm, which"),
        ({"qk_layernorm_across_heads": True}, "it has qk_layernorm_across_heads"),
        ({"window_size": [3, 0], "window_rotary_base": 100}, "it has window_rotary_base"),
        ({"hybrid_layer_pattern": "*-"}, "hybrid models"),
        ({"mtp_num_layers": 1}, "multi-token prediction"),
    ],
)
def test_a_model_that_megatron_would_take_for_another_is_refused(tmp_path, fields, why):
    with pytest.raises(ModelRefused, match=why):
        export(SIZES | {"qk_layernorm": True, "megatron": fields}, tmp_path)
    assert not any(tmp_path.iterdir())


def test_a_model_that_no_flags_describe_is_written_with_a_warning(tmp_path, capsys):
    export(SIZES | {"activation": "gelu_tanh", "megatron": {"embedding_multiplier": 2.0}}, tmp_path)
    assert "no flags for embedding_multiplier 2.0, gated gelu_tanh" in capsys.readouterr().err
    assert not (tmp_path / FLAGS).exists()


def test_the_flags_keep_the_context_length_of_a_model_that_trained_on_shorter_sequences(tmp_path):
    named = MIXTRAL | {"max_position_embeddings": 8192}
    export({"hf": "mixtral", "hf_config": json.dumps(named)}, tmp_path)
    assert "--max-position-embeddings 8192\n" in (tmp_path / FLAGS).read_text()

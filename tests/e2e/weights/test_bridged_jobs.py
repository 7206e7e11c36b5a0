"""Jobs whose model Megatron Bridge builds. tests/megatron has those that run Bridge."""

import json

import pytest

from everstep.trainer.config import bridged
from everstep.trainer.config.bridged import BRIDGE_MODEL
from everstep.trainer.config.file import ConfigError, load_settings
from everstep.trainer.weights.bridge import bridged_config

NAMED = {
    "model_type": "hy_v3",
    "vocab_size": 300,
    "max_position_embeddings": 4,
    "num_nextn_predict_layers": 1,
    "rope_parameters": {"rope_type": "yarn", "factor": 2.0, "rope_theta": 100.0},
}


def job(**model):
    train = {"steps": 1, "global_batch_size": 1, "micro_batch_size": 1, "seq_length": 8}
    model = {"hf": "base", "hf_config": json.dumps(NAMED)} | model
    return load_settings({"model": model, "train": train, "parallel": {"tensor": 1}}, "the job")


def test_without_bridge_the_refusal_names_it(monkeypatch):
    monkeypatch.setattr(bridged, "has_bridge", lambda: False)
    with pytest.raises(ConfigError, match="install Megatron Bridge"):
        job()


def test_a_run_keeps_bridges_model_and_refuses_sizes_that_it_would_ignore(monkeypatch):
    monkeypatch.setattr(bridged, "has_bridge", lambda: True)
    model = job().model
    assert (model.provider, model.vocab_size) == (BRIDGE_MODEL, 300)
    monkeypatch.setattr(bridged, "has_bridge", lambda: False)
    assert job(**model.model_dump()).model == model
    with pytest.raises(ConfigError, match=r"model\.num_layers would be ignored"):
        job(provider=BRIDGE_MODEL, num_layers=2)


def test_the_exported_configuration_says_what_was_trained():
    found = bridged_config(
        job(provider=BRIDGE_MODEL, vocab_size=310, megatron={"rotary_base": 500})
    )
    assert found["rope_theta"] == found["rope_parameters"]["rope_theta"] == 500
    assert found["rope_scaling"]["original_max_position_embeddings"] == 4
    sizes = ("vocab_size", "max_position_embeddings", "num_nextn_predict_layers")
    assert [found[name] for name in sizes] == [310, 8, 0]
    with pytest.raises(ValueError, match=r"model\.megatron\.softmax_scale changes the model"):
        bridged_config(job(provider=BRIDGE_MODEL, megatron={"softmax_scale": 0.5}))

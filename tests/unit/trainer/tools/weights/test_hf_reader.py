"""Which tensors and files of a Hugging Face model are read, and what damaged files get."""

import json
import os

import pytest
import torch
from safetensors.torch import save_file

from everstep.trainer.tools.weights.hf_reader import INDEX, SINGLE, HfReader, read_config

TEXT = {"model_type": "llama", "num_hidden_layers": 3}


def reader_of(folder, names, config):
    save_file({name: torch.ones(2) for name in names}, folder / SINGLE)
    return HfReader(str(folder), config)


def test_only_the_text_model_of_a_multimodal_one_is_read(tmp_path):
    names = ["language_model.model.norm.weight", "model.language_model.embed_tokens.weight"]
    names += ["lm_head.weight", "model.visual.layers.0.weight", "mtp.fc.weight"]
    reader = reader_of(tmp_path, names, {"text_config": TEXT})
    assert {*reader.shapes} == {"model.norm.weight", "model.embed_tokens.weight", "lm_head.weight"}
    assert reader.unread == {
        "model.visual.layers.0.weight": "vision or audio encoders",
        "mtp.fc.weight": "multi-token prediction",
    }


def test_multi_token_prediction_and_a_tied_output_layer_are_left_out(tmp_path):
    further = ["model.layers.3.enorm.weight", "model.mtp_layers.0.input_proj.weight"]
    names = [*further, "model.layers.2.weight", "lm_head.weight", "model.rotary_emb.inv_freq"]
    config = TEXT | {"num_nextn_predict_layers": 1, "tie_word_embeddings": True}
    reader = reader_of(tmp_path, names, config)
    assert [*reader.shapes] == ["model.layers.2.weight"]
    assert [reader.unread[name] for name in further] == ["multi-token prediction"] * 2


def test_only_the_shards_of_the_models_layers_are_needed_and_they_must_be_whole(tmp_path):
    files = {f"model.layers.{n}.weight": f"{n}.safetensors" for n in range(5)}
    (tmp_path / INDEX).write_text(json.dumps({"weight_map": files}))
    for name in [*files][:3]:
        save_file({name: torch.ones(2)}, shard := tmp_path / files[name])
    reader = HfReader(str(tmp_path), TEXT)
    assert (len(reader.shapes), [*reader.unread.values()]) == (3, ["later layers"] * 2)
    os.truncate(shard, shard.stat().st_size - 1)
    with pytest.raises(ValueError, match=f"{shard.name} is truncated"):
        HfReader(str(tmp_path), TEXT)
    shard.unlink()
    with pytest.raises(ValueError, match=f"lacks {shard.name}"):
        HfReader(str(tmp_path), TEXT)


def test_quantized_weights_are_refused(tmp_path):
    save_file({"model.norm.weight": torch.ones(2, dtype=torch.int8)}, tmp_path / SINGLE)
    with pytest.raises(ValueError, match=r"is quantized \(I8\)"):
        HfReader(str(tmp_path), TEXT)


def test_a_bad_index_is_refused(tmp_path):
    for content, said in (
        ("[" * 50_000 + "]" * 50_000, "100 levels"),
        ("[]", "not contain a JSON object"),
        ("{}", "no valid weight_map"),
    ):
        (tmp_path / INDEX).write_text(content)
        with pytest.raises(ValueError, match=said):
            HfReader(str(tmp_path), TEXT)
    os.truncate(tmp_path / INDEX, 1 << 30)
    with pytest.raises(ValueError, match="limit of 128 MiB"):
        HfReader(str(tmp_path), TEXT)


def test_an_absurd_config_json_is_refused(tmp_path):
    for content, said in (("[" * 200 + "]" * 200, "100 levels"), (" " * (3 << 20), "of 2 MiB")):
        (tmp_path / "config.json").write_text(content)
        with pytest.raises(ValueError, match=f"config.json.* {said}"):
            read_config(str(tmp_path))

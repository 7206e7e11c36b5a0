"""Export and sample on a small checkpoint, and what bad input gets."""

import json
import os
import pickle
import shutil
import sys
from argparse import Namespace
from unittest.mock import Mock

import pytest
import torch

from everstep.trainer.tools.data.builder.tokenizers import open_tokenizer
from everstep.trainer.tools.weights import commands, hf_export
from everstep.trainer.tools.weights.torch_dist import TorchDistReader, TorchDistWriter
from tests import chat
from tests.e2e.weights.small_models import SIZES
from tests.safetensors_files import weights_in

transformers = pytest.importorskip("transformers")

ARGUMENTS = {
    "num_layers": 2, "hidden_size": 32, "num_attention_heads": 4, "ffn_hidden_size": 20,
    "group_query_attention": True, "num_query_groups": 2, "normalization": "RMSNorm",
    "swiglu": True, "add_bias_linear": False, "norm_epsilon": 1e-6, "seq_length": 16,
    "untie_embeddings_and_output_weights": True, "bf16": True,
}  # fmt: skip


@pytest.fixture(scope="module")
def start(tmp_path_factory):
    """An imported Llama, which lies next to its source `hf`."""
    folder = tmp_path_factory.mktemp("weights")
    torch.manual_seed(0)
    config = transformers.LlamaConfig(**SIZES | {"vocab_size": 258}, initializer_range=0.3)
    transformers.LlamaForCausalLM(config).save_pretrained(folder / "hf")
    chat.write_tokenizer(folder / "hf")
    commands.export(f"hf:{folder / 'hf'}", folder / "start", "torch_dist", None, None)
    return folder / "start"


def saved(start, folder, more=(), **arguments):
    """A --save directory with the weights of `start`, Megatron's arguments and `more` tensors."""
    reader = TorchDistReader(start / "release")
    folder.mkdir()
    writer = TorchDistWriter(folder / "iter_0000001", ARGUMENTS, reader.shapes)
    for name in reader.shapes:
        writer.add(name, reader.read(name))
    for name in more:
        writer.add(name, torch.ones(2))
    writer.finish({"iteration": 1, "args": Namespace(**ARGUMENTS | arguments)})
    return folder


def test_shards_have_the_training_dtype_and_are_listed_in_the_index(start, tmp_path, monkeypatch):
    monkeypatch.setattr(hf_export, "SHARD_BYTES", 20_000)
    commands.export(saved(start, tmp_path / "save"), out := tmp_path / "out", "hf", None, None)
    wanted = {name: each.bfloat16() for name, each in weights_in(start.with_name("hf")).items()}
    torch.testing.assert_close(weights_in(out), wanted, rtol=0, atol=0)
    index = json.loads((out / "model.safetensors.index.json").read_text())
    assert index["metadata"]["total_size"] == sum(each.nbytes for each in wanted.values())
    assert index["weight_map"].keys() == wanted.keys()
    files = {each.name for each in out.glob("*.safetensors")}
    assert {*index["weight_map"].values()} == files and len(files) > 2


def test_multi_token_prediction_is_left_out_but_no_other_tensor(start, tmp_path, capsys):
    save = saved(start, tmp_path / "mtp", ["mtp.layers.0.enorm.weight"], mtp_num_layers=1)
    commands.export(save, tmp_path / "out", "hf", None, None)
    assert "Leaving out the tensors of multi-token prediction" in capsys.readouterr().err
    with pytest.raises(ValueError, match=r"head\.weight is not in the model"):
        commands.export(
            saved(start, tmp_path / "own", ["head.weight"]), save / "o", "hf", None, None
        )


def test_arguments_that_do_not_fit_the_tensors_are_refused(start, tmp_path):
    save = saved(start, tmp_path / "save", qk_layernorm=True)
    with pytest.raises(ValueError, match=r"0\.self_attention\.q_layernorm\.weight is missing"):
        commands.export(save, tmp_path / "out", "hf", None, None)


@pytest.mark.parametrize("to", ["hf", "torch_dist"])
def test_files_and_folders_follow_the_umask(start, tmp_path, to):
    source = start if to == "hf" else f"hf:{start.with_name('hf')}"
    before = os.umask(0o027)
    try:
        commands.export(source, out := tmp_path / "out", to, None, None)
    finally:
        os.umask(before)
    modes = {(each.is_dir(), each.stat().st_mode & 0o777) for each in (out, *out.rglob("*"))}
    assert modes == {(True, 0o750), (False, 0o640)}


def test_an_export_that_fails_leaves_nothing(start, tmp_path, monkeypatch):
    monkeypatch.setattr(hf_export, "save_file", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        commands.export(start, tmp_path / "out", "hf", None, None)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: Mock(free=5))
    with pytest.raises(ValueError, match="has only 5 free"):
        commands.export(start, tmp_path / "out", "hf", None, None)
    assert not list(tmp_path.iterdir())


def test_a_checkpoint_of_megatron_runs_no_code(start, tmp_path):
    class Deed:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "done"),)

    copy = shutil.copytree(start, tmp_path / "copy")
    for end, said in ((None, "does not describe a checkpoint"), (-5, "is truncated")):
        (copy / "release/.metadata").write_bytes(pickle.dumps(Deed())[:end])
        with pytest.raises(ValueError, match=said):
            commands.export(copy, tmp_path / "out", "hf", None, None)
    assert not (tmp_path / "done").exists()


def sampled(capsys, where, temperature, seed=0, tokenizer=None):
    commands.sample(where, ["def "], 12, temperature, seed, tokenizer)
    return capsys.readouterr().out


def test_a_sample_follows_from_its_seed(start, capsys):
    texts = [sampled(capsys, start, 1.0, seed) for seed in (1, 1, 2)]
    assert texts[0].startswith("def ")
    assert texts[0] == texts[1] != texts[2]


def test_a_greedy_sample_has_the_most_likely_tokens_until_an_end(start, tmp_path, capsys):
    model = transformers.AutoModelForCausalLM.from_pretrained(start.with_name("hf"))
    ids = [*b"def "]
    for _ in range(12):
        ids.append(int(model(torch.tensor([ids])).logits[0, -1].argmax()))
    decode = open_tokenizer("byte").decode
    whole = saved(start, tmp_path / "whole")
    assert sampled(capsys, whole, 0, tokenizer="byte") == f"{decode(ids)}\n"
    cut = saved(start, tmp_path / "cut", null_tokenizer_eod_id=ids[9])
    assert sampled(capsys, cut, 0, tokenizer="byte") == f"{decode(ids[: ids.index(ids[9], 4)])}\n"


@pytest.mark.parametrize("temperature", [0, 1.0])
def test_an_export_samples_as_its_checkpoint_does(start, tmp_path, capsys, temperature):
    commands.export(start, out := tmp_path / "out", "hf", None, None)
    (out / "generation_config.json").write_text(
        json.dumps(json.loads((out / "generation_config.json").read_text()) | {"top_p": 0.01})
    )
    capsys.readouterr()
    texts = [sampled(capsys, where, temperature, seed=1) for where in (out, start)]
    assert texts[0] == texts[1] != "def \n"
    with pytest.raises(ValueError, match="Remove --step"):
        commands.sample(out, ["def "], 1, 0, 0, None, step=1)


def test_an_export_without_a_tokenizer_samples_with_a_given_one(start, tmp_path, capsys):
    save = saved(start, tmp_path / "save")
    commands.export(save, out := tmp_path / "out", "hf", "float32", None)
    with pytest.raises(ValueError, match="Give it with --tokenizer"):
        sampled(capsys, out, 0)
    capsys.readouterr()
    assert sampled(capsys, out, 0, tokenizer="byte") == sampled(capsys, save, 0, tokenizer="byte")


def test_sampling_names_what_it_lacks(start, tmp_path, capsys, monkeypatch):
    with pytest.raises(ValueError, match="Give it with --tokenizer"):
        sampled(capsys, saved(start, tmp_path / "save"), 0)
    monkeypatch.setitem(sys.modules, "transformers", None)
    with pytest.raises(ImportError, match="needs transformers"):
        sampled(capsys, start, 0)

"""What `checkpoint export hf:DIR` writes and refuses.

tests/gpu/stock_megatron/test_from_hugging_face.py starts Megatron from it.
"""

import json
import os
import resource
import shutil

import pytest
import torch
from safetensors.torch import save_file
from typer.testing import CliRunner

from everstep.trainer.cli.main import app
from everstep.trainer.model.torch_records import read_records
from everstep.trainer.tools.weights.megatron_flags import FLAGS
from everstep.trainer.tools.weights.torch_dist import TorchDistReader
from tests import chat
from tests.e2e.weights.small_models import small_config
from tests.safetensors_files import weights_in

transformers = pytest.importorskip("transformers")


def save_model(folder, family, **arguments):
    config = transformers.AutoConfig.for_model(family, **small_config(family) | arguments)
    model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    # transformers keeps some routers in float32. Only their biases stay so in Megatron.
    for name, buffer in model.bfloat16().named_buffers():
        if name.endswith("correction_bias"):
            buffer.data = buffer.float()
    for each in model.state_dict().values():
        each.normal_()
    model.save_pretrained(folder)


def export(*arguments, code=0):
    ended = CliRunner().invoke(app, ["checkpoint", "export", *arguments], catch_exceptions=False)
    assert ended.exit_code == code, ended.output
    return ended.output


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    # The command would leave its handler of SIGTERM in this process.
    monkeypatch.setattr("signal.signal", lambda *_: None)


@pytest.fixture
def llama(tmp_path):
    rope = {"factor": 32.0, "original_max_position_embeddings": 8192}
    rope = small_config("llama")["rope_scaling"] | rope
    save_model("hf", "llama", vocab_size=260, rope_scaling=rope, max_position_embeddings=131072)
    chat.write_tokenizer(tmp_path / "hf")
    (tmp_path / "hf/generation_config.json").write_text('{"eos_token_id": [257, 2]}')
    return tmp_path / "hf"


def test_the_export_has_everything_that_its_source_had(tmp_path, llama):
    said = export("hf:hf", "start", "--to", "torch_dist")
    assert "ignores or lacks --rope-scaling-factor 32" in said
    assert {
        "--max-position-embeddings 131072",
        f"--pretrained-checkpoint {tmp_path}/start",
        f"--tokenizer-model {tmp_path}/start/tokenizer",
    } < {*(tmp_path / "start" / FLAGS).read_text().splitlines()}
    weights = weights_in(llama)
    shutil.rmtree(llama)
    export("start", "back", "--to", "hf")
    torch.testing.assert_close(weights_in(tmp_path / "back"), weights, rtol=0, atol=0)
    assert transformers.GenerationConfig.from_pretrained("back").eos_token_id == [257, 2]
    assert transformers.AutoTokenizer.from_pretrained("back").chat_template == chat.TEMPLATE


def test_mixed_dtypes_are_rounded_with_a_warning_or_kept_in_float32(tmp_path, llama):
    weights = weights_in(llama) | {"model.norm.weight": torch.linspace(0.5, 1.5, 32)}
    (llama / "model.safetensors").unlink()
    save_file(weights, llama / "model.safetensors")
    said = export("hf:hf", "rounded", "--to", "torch_dist")
    assert "model.norm.weight, are rounded to bfloat16" in said
    assert "are rounded" not in export("hf:hf", "start", "--to", "torch_dist", "--dtype", "float32")
    export("start", "back", "--to", "hf")
    back = weights_in(tmp_path / "back")
    torch.testing.assert_close(back, weights, rtol=0, atol=0, check_dtype=False)


def test_a_failed_write_is_reported_and_leaves_nothing(tmp_path, llama):
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (4096, limits[1]))
    try:
        said = export("hf:hf", "start", "--to", "torch_dist", code=2)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert "File too large" in said
    assert [*tmp_path.iterdir()] == [llama]


def test_a_model_without_a_tokenizer_gets_no_flags_for_one(tmp_path, llama):
    (llama / "tokenizer.json").unlink()
    said = export("hf:hf", "start", "--to", "torch_dist", "--dtype", "float32")
    assert "give it with --tokenizer" in said and "in float32, without a tokenizer" in said
    assert "--tokenizer" not in (tmp_path / "start" / FLAGS).read_text()


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        (["hf:hf", "out", "--step", "0"], "has no steps"),
        (["hf:hf", "out", "--optimizer"], "has no optimizer state"),
        (["hf:hf", "out", "--to", "hf"], "is a Hugging Face model, not a checkpoint"),
        (["hf", "out"], "run `everstep checkpoint export hf:"),
        (["hf:./absent", "out"], "./absent does not exist"),
        (["hf:.", "out"], "lacks config.json"),
        (["hf:hf", "hf"], "already exists"),
        (["hf:hf", "my model"], "contains a space"),
    ],
)
def test_wrong_arguments_are_refused(tmp_path, llama, arguments, why):
    assert why in export("--to", "torch_dist", *arguments, code=2)
    assert [*tmp_path.iterdir()] == [llama]


@pytest.mark.parametrize(
    ("keys", "why"),
    [
        ({"model_type": "gpt2"}, "does not know the model_type"),
        ({"model_type": "olmo2"}, "import it with Megatron Bridge"),
        ({"router_jitter_noise": 0.1}, "has router_jitter_noise, which"),
        ({"hidden_size": "wide"}, "config.json of hf cannot be used"),
        ({"rope_scaling": 3}, "config.json of hf cannot be used"),
        ({}, "truncated or damaged"),
    ],
)
def test_the_config_is_checked_before_the_weights(tmp_path, llama, keys, why):
    config = llama / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | keys))
    os.truncate(llama / "model.safetensors", 5000)
    assert why in export("hf:hf", "out", "--to", "torch_dist", code=2)
    assert [*tmp_path.iterdir()] == [llama]


@pytest.mark.parametrize(
    ("keys", "why"),
    [
        ({"intermediate_size": 24}, "gate_proj.weight has shape (20, 32), but (24, 32) in the"),
        ({"num_hidden_layers": 3}, "model.layers.2.input_layernorm.weight is missing"),
    ],
)
def test_weights_that_do_not_fit_the_config_are_refused(tmp_path, llama, keys, why):
    config = llama / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | keys))
    assert why in export("hf:hf", "out", "--to", "torch_dist", code=2)


def test_a_tensor_that_the_model_lacks_is_refused(llama):
    weights = weights_in(llama) | {"model.norm.bias": torch.ones(32)}
    (llama / "model.safetensors").unlink()
    save_file(weights, llama / "model.safetensors")
    said = export("hf:hf", "out", "--to", "torch_dist", code=2)
    assert "model.norm.bias is not in the model" in said


def test_a_model_that_no_flags_describe_is_written_with_a_warning(tmp_path):
    save_model("hf", "gemma2")
    assert "has no flags for attn_logit_softcapping" in export("hf:hf", "out", "--to", "torch_dist")
    assert not (tmp_path / "out" / FLAGS).exists()
    reader, theirs = TorchDistReader(tmp_path / "out/release"), weights_in(tmp_path / "hf")
    # These are the names in Megatron Bridge's Gemma 2.
    for ours, name in {
        "self_attention.linear_proj.post_layernorm": "post_attention_layernorm",
        "pre_mlp_layernorm": "pre_feedforward_layernorm",
        "mlp.linear_fc2.post_layernorm": "post_feedforward_layernorm",
    }.items():
        found = reader.read(f"decoder.layers.1.{ours}.weight")
        assert torch.equal(found, theirs[f"model.layers.1.{name}.weight"])


def test_latent_attention_without_latent_queries_has_no_flags(tmp_path):
    """Megatron would give the queries a norm, which DeepSeek-V2-Lite does not have."""
    save_model("hf", "deepseek_v2")
    assert "without q_lora_rank" in export("hf:hf", "out", "--to", "torch_dist")
    assert not (tmp_path / "out" / FLAGS).exists()


@pytest.mark.parametrize(
    ("dense", "layer"), [([], "decoder.layers"), ([0], "decoder.layers.1")], ids=["all", "some"]
)
def test_the_norm_before_experts_is_stored_once_for_both_kinds_of_layers(tmp_path, dense, layer):
    save_model("hf", "qwen3_moe", mlp_only_layers=dense)
    export("hf:hf", "out", "--to", "torch_dist")
    stored = read_records(tmp_path / "out/release/.metadata").storage_data
    places = {index.fqn: place.offset for index, place in stored.items()}
    engine, local = f"{layer}.pre_mlp_layernorm.weight", f"{layer}.mlp.linear_fc1.layer_norm_weight"
    assert places[engine] == places[local]
    assert ("--moe-layer-freq" in (tmp_path / "out" / FLAGS).read_text()) == bool(dense)

"""Additional tests for the model families with Mamba or gated delta net layers."""

import json

import pytest
import torch
from safetensors.torch import save_file

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.ntp.uneven.model.measure import measure
from everstep.trainer.config.file import load
from everstep.trainer.config.hf import settings_of
from everstep.trainer.own_loop.model.metadata import inspect_model
from everstep.trainer.own_loop.model.provider import definition_of
from everstep.trainer.own_loop.model.request import request_of
from everstep.trainer.weights.sample import whole_model
from everstep.trainer.weights.sources import HuggingFace
from tests.e2e.weights.small_models import small_config
from tests.own_loop.jobs.checks import check_like_calm
from tests.support.launcher import ONE_PIECE, run_job

pytestmark = pytest.mark.chaos

transformers = pytest.importorskip("transformers")

LENGTH = 300
"""Several chunks of either kernel, and a part of one."""
FIVE_GROUPS = {"num_attention_heads": 10, "num_key_value_heads": 5}
UNEVEN = {
    "nemotron_h": {"n_groups": 5, "mamba_num_heads": 10},
    "qwen3_next": {"linear_num_key_heads": 5, "linear_num_value_heads": 10},
}


def configured(family, **changes):
    return transformers.AutoConfig.for_model(family, **small_config(family) | changes)


def job(folder):
    (file := folder / "job.yaml").write_text(
        f"model: {{hf: {folder}}}\n"
        f"train: {{steps: 1, global_batch_size: 1, micro_batch_size: 1, seq_length: {LENGTH}}}\n"
        "parallel: {tensor: 1, replicas: 1}"
    )
    return load(file)


def with_weights(config):
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_config(config, experts_implementation="eager")
    for name, each in model.state_dict().items():
        # A slow decay, so that one chunk depends on the state that the one before leaves.
        each.normal_(-3.0 if name.endswith("A_log") else float(each.mean()), 0.15)
    return model.eval()


@torch.compiler.set_stance("force_eager")
def difference(theirs, folder):
    config, tokens = job(folder), torch.randint(256, (1, LENGTH))
    model = definition_of(request_of(config))
    specs, source = measure(model).tensors, HuggingFace(str(folder), config.model)
    assert not list(source.validation_errors(specs))
    with torch.no_grad():
        logits = whole_model(model, specs, source, torch.float32)(tokens, None, None)
        return float((logits - theirs(tokens).logits).abs().max())


def test_mamba_carries_its_state_from_chunk_to_chunk(tmp_path):
    theirs = with_weights(configured("nemotron_h"))
    theirs.save_pretrained(tmp_path)
    assert difference(theirs, tmp_path) < 1e-5


def test_qwen3_5_is_read_from_a_multimodal_checkpoint_with_stacked_experts(tmp_path):
    theirs = with_weights(configured("qwen3_5_moe_text"))
    tensors = {
        name.replace("model.", "model.language_model.", 1): each
        for name, each in theirs.state_dict().items()
    }
    assert "model.language_model.layers.0.mlp.experts.gate_up_proj" in tensors
    others = {name: torch.ones(2, 2) for name in ("mtp.fc.weight", "model.visual.pos_embed.weight")}
    save_file(tensors | others, tmp_path / "model.safetensors")
    transformers.Qwen3_5MoeConfig(text_config=theirs.config.to_dict()).save_pretrained(tmp_path)
    assert difference(theirs, tmp_path) < 1e-5


@pytest.mark.parametrize("family", UNEVEN)
def test_a_reduced_replica_computes_the_same(family, tmp_path):
    configured(family, **FIVE_GROUPS | UNEVEN[family]).save_pretrained(tmp_path)
    found = inspect_model(job(tmp_path))
    assert found.checked, found.refusal
    # megatron-core computes parts of these layers in float32.
    assert found.checked.degree == 3 and found.checked.loss < 1e-7 and found.checked.gradient < 5e-5


@pytest.mark.parametrize("family", UNEVEN)
def test_an_imported_model_trains_on_after_a_worker_is_lost(family, tmp_path):
    # With one KV group the ranks own query heads, and the gates of these.
    config = configured(family, num_key_value_heads=1, **UNEVEN[family])
    with_weights(config).save_pretrained(folder := tmp_path / "hf")
    model = [f"model={{hf: {folder}, check: false}}", f"checkpoint.initial=hf:{folder}"]
    model += ["train.steps=5", "train.seq_length=13"]
    four = [*ONE_PIECE, "cluster.devices_per_node=4", "parallel.tensor=2", "parallel.replicas=2"]
    four += ["model.recompute_granularity=full"]
    kill = {"at_step": 2, "phase": "backward", "kind": "sigkill"}
    calm = run_job(tmp_path / "calm", overrides=[*model, *ONE_PIECE])
    run = run_job(tmp_path / "hit", [kill | {"target": {"replica": 1, "slot": 1}}], model + four)
    check_like_calm(run, calm, tolerance=1e-6, failures=1)
    assert run.steps[-1]["degrees"] == [[2], [1]]


@pytest.mark.parametrize(
    ("family", "change", "words"),
    [
        ("nemotron_h", {"moe_latent_size": 16}, "moe_latent_size 16, but .* no latent projections"),
        ("nemotron_h", {"time_step_limit": [0.0, 0.5]}, "does not limit Mamba's time steps"),
        ("nemotron_h", {"layer_norm_epsilon": 1e-6}, "layer_norm_epsilon 1e-06, .* 1e-05"),
        ("nemotron_h", {"layers_block_type": ["mamba", "gdn"]}, "a layer of type 'gdn'"),
        ("qwen3_5_text", {"hidden_act": "gelu"}, "hidden_act 'gelu', .* supports only 'silu'"),
        ("qwen3_5_text", {"layer_types": ["sliding_attention"]}, "'sliding_attention' in layer_"),
        ("qwen3_5_moe_text", {"mlp_only_layers": [0]}, r"mlp_only_layers \[0\]"),
    ],
)
def test_what_the_layers_do_not_compute_is_refused(family, change, words):
    with pytest.raises(ModelRefused, match=words):
        settings_of(json.loads(configured(family).to_json_string()) | change, None, 0)

"""The model of a script or provider is exported from what its checkpoint records."""

import json
import shutil
import subprocess
import sys

import pytest
import torch

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.weights import commands
from tests import chat

pytestmark = pytest.mark.chaos

transformers = pytest.importorskip("transformers")
SCRIPT = """
import torch
from megatron.core.transformer import TransformerConfig

import everstep


def model():
    config = TransformerConfig(
        num_layers=1, hidden_size=16, num_attention_heads=4, num_query_groups=1, hidden_dropout=0,
        attention_dropout=0, normalization="RMSNorm", gated_linear_unit=True, init_method_std=0.3,
        activation_func=torch.nn.functional.silu, add_bias_linear=False,
    )
    config.rotary_base = 500
    return config


def loss(model, batch):
    return model(batch[:, :-1], labels=batch[:, 1:]).sum(), batch[:, 1:].numel()


job = {
    "parallel": {"tensor": 1, "replicas": 1},
    "model": {"vocab_size": 50, "make_vocab_size_divisible_by": 64, "check": False},
    "train": {"steps": 2, "global_batch_size": 1, "micro_batch_size": 1, "seq_length": 15,
              "dtype": "float64"},
    "checkpoint": {"every_steps": 1},
}
everstep.train(model=model, data=lambda: [torch.arange(16) * 3] * 4, loss=loss, config=job)
"""


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("script")
    (folder / "train.py").write_text(SCRIPT)
    command = [sys.executable, "-m", "everstep", "script", "--run-dir", "run", "train.py"]
    subprocess.run(command, check=True, cwd=folder)
    (folder / "train.py").write_text(SCRIPT.replace("500", "7"))
    return folder / "run"


def test_the_export_has_the_loss_of_the_next_step_although_the_script_was_edited(run, tmp_path):
    commands.export(run, tmp_path / "out", "hf", None, None, step=0)
    model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out", dtype="auto")
    assert (model.config.model_type, model.config.vocab_size) == ("llama", 50)
    tokens = torch.arange(16) * 3
    loss = torch.nn.functional.cross_entropy(model(tokens[None, :-1]).logits[0], tokens[1:])
    assert loss.item() == pytest.approx(chat.lines_of(run / "steps.jsonl")[1]["loss"], abs=1e-6)


def test_a_model_with_modules_of_its_own_is_refused(run, tmp_path):
    file = shutil.copytree(run, tmp_path / "run") / "model.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"own_modules": ["MyNorm"]}))
    with pytest.raises(ModelRefused, match=r"custom modules.*MyNorm"):
        commands.export(file.parent, tmp_path / "out", "hf", None, None)

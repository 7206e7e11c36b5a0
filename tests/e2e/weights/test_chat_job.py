"""A tiny model of Hugging Face is fine-tuned on conversations, and exported."""

import subprocess
import sys

import pytest
import torch

from everstep.ntp.layout.model_metadata import ModelRefused
from everstep.trainer.config.file import load
from everstep.trainer.data.builder.data_set import build_set
from everstep.trainer.data.builder.part import Rules
from everstep.trainer.own_loop.weights.initial import check_tokenizer
from everstep.trainer.weights import commands
from tests import chat

pytestmark = pytest.mark.chaos

transformers = pytest.importorskip("transformers")
JOB = """
model: {hf: base}
checkpoint: {initial: "hf:base"}
parallel: {tensor: 1, replicas: 1}
data: {kind: megatron, path: chat, valid: chat}
train: {steps: 1, global_batch_size: 2, micro_batch_size: 2, seq_length: 100, dtype: float64,
  valid_every: 1, valid_samples: 2}
"""
RECORDS = [
    chat.conversation("1+1?", "2", "And 2+2?", "Four."),
    chat.conversation("Hi", "Ahoy"),
    chat.conversation("Name a fruit.", "A pear."),
    chat.conversation("Why?", "So."),
]


@pytest.fixture
def model(tmp_path, monkeypatch):
    """The model, saved in a folder with its tokenizer and the job."""
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2}
    config = transformers.LlamaConfig(
        vocab_size=258, num_hidden_layers=1, initializer_range=0.5, **sizes
    )
    model = transformers.LlamaForCausalLM(config)
    model.save_pretrained("base")
    chat.write_tokenizer(tmp_path / "base")
    (tmp_path / "job.yaml").write_text(JOB)
    return model.double()


def test_the_loss_is_that_of_transformers_and_the_export_has_the_template(model, tmp_path):
    (tmp_path / "own.jinja").write_text(chat.MARKING)
    rules = Rules("hf:base", "text", False, False, template_file="own.jinja")
    build_set([chat.write_lines(tmp_path / "chat.jsonl", RECORDS)], tmp_path / "chat", rules, 1)
    command = [sys.executable, "-m", "everstep", "run", "job.yaml", "--run-dir", "run"]
    subprocess.run(command, check=True)

    (step,) = chat.lines_of(tmp_path / "run/steps.jsonl")
    loss = chat.loss_of_answers(model, transformers.AutoTokenizer.from_pretrained("base"), RECORDS)
    assert (step["loss"], step["valid_loss"]) == pytest.approx((loss, loss), abs=1e-5)
    commands.export(tmp_path / "run", tmp_path / "out", "hf", None, None)
    assert transformers.AutoTokenizer.from_pretrained("out").chat_template == chat.MARKING


@pytest.mark.parametrize("initial", ["hf:base", "megatron:converted"])
def test_data_of_another_tokenizer_of_the_same_size_are_refused(model, tmp_path, initial):
    other = chat.write_tokenizer(tmp_path / "other", special=(chat.END, chat.START))
    text = chat.write_lines(tmp_path / "text.jsonl", [{"text": "some words"}])
    build_set([text], tmp_path / "chat", Rules(other, "text", False, False), 1)
    with pytest.raises(
        ModelRefused, match=r"chat was built with a different one, hf:.*--tokenizer hf:base"
    ):
        check_tokenizer(load(tmp_path / "job.yaml", [f"checkpoint.initial={initial}"]))

"""Architectures that only Megatron Bridge knows, with transformers as the oracle."""

import json

import pytest
import torch

from everstep.trainer.config.families.table import FAMILIES
from tests.gpu.stock_megatron.oracle import run_stock
from tests.megatron.support import PROGRAMS
from tests.megatron.support.bridge_jobs import STOCK, everstep, write_base

pytestmark = pytest.mark.chaos

SIZES = {
    "num_hidden_layers": 2,
    "hidden_size": 32,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "intermediate_size": 24,
    "num_experts": 4,
    "num_experts_per_tok": 2,
    "max_position_embeddings": 16,
    "dtype": "float32",
}
HUNYUAN = SIZES | {
    "architectures": ["HYV3ForCausalLM"],
    "model_type": "hy_v3",
    "head_dim": 8,
    "moe_intermediate_size": 16,
    "vocab_size": 256,
}
OLMOE = SIZES | {
    "architectures": ["OlmoeForCausalLM"],
    "model_type": "olmoe",
    "num_key_value_heads": 4,
    "vocab_size": 128,
    "eos_token_id": 63,
}
TEXT = b"Just one sample.\n"
JOB = f"""
job: bridged
cluster: {{nodes: 1, devices_per_node: 2}}
parallel: {{tensor: 2, replicas: 1}}
model: {{hf: base}}
data: {{kind: text, path: text.txt}}
train: {{steps: 3, global_batch_size: 1, micro_batch_size: 1, seq_length: {len(TEXT) - 1},
  dtype: float32, learning_rate: 0.003}}
checkpoint: {{initial: "hf:base", every_steps: 2}}
"""


def transformers(model, *args):
    folder = model.with_name(f"{model.name}-in-transformers")
    script = PROGRAMS / "transformers_model.py"
    run_stock(folder, model, *args, **STOCK | {"script": script})
    return folder / "logits.pt"


def make(folder, config):
    assert config["model_type"] not in FAMILIES, "Take an architecture that everstep lacks."
    folder.mkdir(exist_ok=True)
    (folder / "config.json").write_text(json.dumps(config))
    transformers(folder, "make")
    return folder


def loss_of(model):
    logits = torch.load(transformers(model, *TEXT[:-1]))
    return float(torch.nn.functional.cross_entropy(logits, torch.tensor([*TEXT[1:]])))


def test_a_run_begins_from_such_a_model_and_is_exported(tmp_path):
    base = make(tmp_path / "base", HUNYUAN)
    (tmp_path / "text.txt").write_bytes(TEXT)
    (tmp_path / "job.yaml").write_text(JOB)
    for line in ("run job.yaml --run-dir run", "checkpoint export run out --to hf --step 1"):
        code, said = everstep(tmp_path, line, gpus=2)
        assert code == 0, said
    steps = (tmp_path / "run/steps.jsonl").read_text().splitlines()
    first, _, third = (json.loads(line)["loss"] for line in steps)
    assert third < first - 0.1
    assert first == pytest.approx(loss_of(base), abs=1e-5)
    assert third == pytest.approx(loss_of(tmp_path / "out"), abs=1e-5)


def test_an_architecture_that_bridge_lacks_too_is_refused(tmp_path):
    (tmp_path / "base").mkdir()
    unknown = HUNYUAN | {"model_type": "novel", "architectures": ["NovelForCausalLM"]}
    (tmp_path / "base/config.json").write_text(json.dumps(unknown))
    (tmp_path / "job.yaml").write_text(JOB)
    code, said = everstep(tmp_path, "model check job.yaml")
    assert code and "Bridge knows the architecture novel" in " ".join(said.split()), said


def test_bridge_exports_its_own_checkpoint_of_such_a_model(tmp_path):
    base = make(write_base(tmp_path), OLMOE)
    given = f"""peft=none base={base} mixed_precision=None train.train_iters=3
    validation.eval_iters=0 model.moe_permute_fusion=False"""
    tuned = run_stock(tmp_path / "tuned", given, **STOCK).folder
    code, said = everstep(tmp_path, "checkpoint export tuned/saved out --to hf")
    assert code == 0, said
    tokens, trained = torch.load(tuned / "logits.pt")
    before, after = (
        torch.load(transformers(model, *tokens[0].tolist())) - trained[0]
        for model in (base, tmp_path / "out")
    )
    assert after.abs().max() < 1e-4 < 0.1 < before.abs().max()
    assert (tmp_path / "out/tokenizer.json").exists()

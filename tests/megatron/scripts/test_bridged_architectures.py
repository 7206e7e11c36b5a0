"""Architectures that only Megatron Bridge knows, with transformers as the oracle."""

import json

import pytest
import torch

from everstep.trainer.tools.weights.families.table import FAMILIES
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
OLMOE = SIZES | {
    "architectures": ["OlmoeForCausalLM"],
    "model_type": "olmoe",
    "num_key_value_heads": 4,
    "vocab_size": 128,
    "eos_token_id": 63,
}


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

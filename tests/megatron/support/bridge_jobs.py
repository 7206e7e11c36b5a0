"""Runs recipe_of_bridge.py on stock Megatron Bridge and under everstep."""

import json
import os
import random
from contextlib import chdir
from unittest.mock import patch

import pytest
import torch
from safetensors.torch import save_file

from tests.emulator.environment import variables
from tests.gpu.stock_megatron import bridge
from tests.gpu.stock_megatron.oracle import words
from tests.megatron.support import PROGRAMS
from tests.megatron.support.jobs import run_job
from tests.support.forked import run_everstep

RECIPE = PROGRAMS / "recipe_of_bridge.py"
STOCK = {"script": RECIPE, "transformer_engine": True, "checkout": bridge.PATH}
"""What `run_stock` needs for it."""
EXACT = """mixed_precision=None model.hidden_dropout=0.0 model.attention_dropout=0.0
optimizer.adam_eps=1e-3"""
"""A guest draws other dropout masks, and Adam would amplify the rounding of tiny gradients."""
HIDDEN, FFN, GROUP_ROWS, VOCABULARY, LAYERS = 32, 64, 16, 128, 2


def run_recipe(folder, *overrides, script=RECIPE, **options):
    options.setdefault("built_in", "--save saved --load saved --save-interval 3")
    with bridge.with_bridge():
        return run_job(folder, *overrides, script=script, transformer_engine=True, **options)


def everstep(folder, *line, gpus=1):
    """The exit code and output of a command in `folder`, on a machine with Bridge and GPUs."""
    (log := folder / "command.log").unlink(missing_ok=True)
    with (
        bridge.with_bridge(),
        patch.dict(os.environ, variables(gpus, transformer_engine=True)),
        chdir(folder),
    ):
        code, _ = run_everstep(words(*line), log)
    return code, log.read_text()


def write_base(folder, seed=0):
    """A small Llama in Hugging Face's format in `folder`/base, and prompts of unequal lengths."""
    (base := folder / "base").mkdir(parents=True, exist_ok=True)
    config = {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "hidden_size": HIDDEN,
        "intermediate_size": FFN,
        "num_hidden_layers": LAYERS,
        "num_attention_heads": 4,
        "num_key_value_heads": 2,
        "vocab_size": VOCABULARY,
        "max_position_embeddings": 16,
        "tie_word_embeddings": False,
        "dtype": "float32",
    }
    (base / "config.json").write_text(json.dumps(config))
    by_word = {"type": "WordLevel", "vocab": {str(n): n for n in range(64)}, "unk_token": "0"}
    tokenizer = {"added_tokens": [], "pre_tokenizer": {"type": "Whitespace"}, "model": by_word}
    (base / "tokenizer.json").write_text(json.dumps(tokenizer))
    special = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "63"}
    (base / "tokenizer_config.json").write_text(json.dumps(special))
    layer = {
        "input_layernorm": (HIDDEN,),
        "post_attention_layernorm": (HIDDEN,),
        **{f"self_attn.{each}_proj": (HIDDEN, HIDDEN) for each in "qo"},
        **{f"self_attn.{each}_proj": (GROUP_ROWS, HIDDEN) for each in "kv"},
        **{f"mlp.{each}_proj": (FFN, HIDDEN) for each in ("gate", "up")},
        "mlp.down_proj": (HIDDEN, FFN),
    }
    shapes = {f"model.layers.{n}.{name}": s for n in range(LAYERS) for name, s in layer.items()}
    shapes |= dict.fromkeys(("model.embed_tokens", "lm_head"), (VOCABULARY, HIDDEN))
    shapes["model.norm"] = (HIDDEN,)
    draws = torch.Generator().manual_seed(seed)
    weights = {
        f"{name}.weight": torch.randn(shape, generator=draws) / 8 + (len(shape) == 1)
        for name, shape in shapes.items()
    }
    save_file(weights, base / "model.safetensors", {"format": "pt"})
    numbers = random.Random(0)

    def text():
        return " ".join(str(numbers.randrange(60)) for _ in range(numbers.randint(2, 6)))

    for split in "training", "validation":
        lines = (json.dumps({"input": text(), "output": text()}) + "\n" for _ in range(20))
        (folder / f"{split}.jsonl").write_text("".join(lines))
    return base


def check_on_fewer_replicas(job, reference, weight_tolerance=1e-5):
    assert job.run.summary["outcome"] == "completed", job.run.output
    assert [len(plan["degrees"]) for plan in job.entries("plan")] == [3, 2]
    assert [line["loss"] for line in job.run.steps] == pytest.approx(reference.losses, abs=1e-5)
    ours, theirs = job.ranks.ranks[0], reference.ranks[0]
    torch.testing.assert_close(ours.weights, theirs.weights, atol=weight_tolerance, rtol=0)
    (validated,) = (line["valid_loss"] for line in job.run.steps if line.get("valid_loss"))
    log = (reference.folder / "rank-2.log").read_text()
    logged = log.partition("loss at iteration 4 | lm loss value:")[2].split()[0]
    assert validated == pytest.approx(float(logged), abs=1e-5)

"""pretrain_focal.py with a model that keeps state in many ways, and counts its tokens in a hook.

Each rank writes its counts to counts-RANK.json. With OTHER_ORDER, a call of the model that does not
come from `forward_step` rounds differently, as kernels may that add in any order.
"""

import json
import os
import random
import runpy
from pathlib import Path

import numpy as np
import torch
from megatron.core.models.gpt import GPTModel

focal = runpy.run_path(str(Path(__file__).parents[3] / "e2e/scripts/pretrain_focal.py"))
noise = np.random.default_rng(1)
tokens_seen = 0
lengths = []


def count_tokens(model, inputs):
    global tokens_seen
    if model.training:
        model.tokens += inputs[0].numel()
        tokens_seen += inputs[0].numel()
        lengths.append(inputs[0].shape[1])


def disturb(model, _, logits):
    own = torch.rand((), device="cuda", generator=model.generator)
    model.average.lerp_(logits.detach().std().to(model.average.dtype), 0.1)
    model.total = model.total + logits.detach().float().mean()
    factor = noise.uniform(0.9, 1.1) * random.uniform(0.9, 1.1) * (0.9 + own / 5)
    if os.environ.get("OTHER_ORDER") and not os.environ.get("IS_IN_SCRIPT"):
        factor = factor * 1.01
    return logits * factor.to(logits.dtype) / model.average.clone()


def build(model, *args, plain=GPTModel.__init__, **kwargs):
    plain(model, *args, **kwargs)
    model.tokens = model.total = 0
    model.generator = torch.Generator("cuda").manual_seed(2)
    model.register_buffer("average", torch.ones((), device="cuda"))
    model.register_forward_pre_hook(count_tokens)
    model.register_forward_hook(disturb)


def forward_step(iterator, chunk):
    os.environ["IS_IN_SCRIPT"] = "1"
    result = focal["forward_step"](iterator, chunk)
    del os.environ["IS_IN_SCRIPT"]
    model = chunk.module.module
    counts = [model.tokens, tokens_seen, len(lengths), float(model.total)]
    with Path(f"counts-{torch.distributed.get_rank()}.json").open("a") as file:
        print(json.dumps(counts), file=file)
    return result


GPTModel.__init__ = build
args = focal["parse_and_validate_args"](
    focal["add_arguments"], args_defaults={"tokenizer_type": "NullTokenizer"}
)
config = focal["pretrain_cfg_container_from_args"](args, focal["gpt_config_from_args"](args))
focal["global_vars"].set_run_config(config)
model_type = focal["ModelType"].encoder_or_decoder
focal["pretrain"](config, focal["datasets_provider"], model_type, forward_step)

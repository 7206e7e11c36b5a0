"""The training stages in `everstep plan`, and the estimate of their activation memory."""

import json
import re

import pytest
import torch
from builders import DEMO
from typer.testing import CliRunner

from everstep.ntp.uneven.model.definition import ModelNumerics
from everstep.ntp.uneven.model.layers import build_chunk
from everstep.ntp.uneven.model.measure import whole_slot
from everstep.trainer.cli.main import app
from everstep.trainer.config.file import load
from everstep.trainer.config.hf import too_long
from everstep.trainer.own_loop.model.activations import activation_bytes
from everstep.trainer.own_loop.model.metadata import sharded
from everstep.trainer.own_loop.model.provider import definition_of
from everstep.trainer.own_loop.model.request import request_of

LONG = {"from_step": 10, "seq_length": 4096, "rotary_base": 500000, "learning_rate": 2e-4}


def plan(*options, stages=(LONG,), settings=()):
    settings = [f"train.stages={json.dumps(stages)}", "train.steps=20", *settings]
    words = [word for each in settings for word in ("--set", each)]
    result = CliRunner().invoke(app, ["plan", str(DEMO), *words, *options], catch_exceptions=False)
    return result.exit_code, " ".join(result.output.split())


def test_each_stage_is_listed_with_its_memory():
    code, text = plan(settings=["train.global_batch_size=8"])
    assert code == 0 and "Every stage fits." in text
    assert f"1 10-19 {10 * 8 * 4096:,} 8 4096 500000 0.0002 builtin_text" in text
    assert len(re.findall(r"[\d.]+ .B = [\d.]+ .B \+ [\d.]+ .B", text)) == 4


def test_a_stage_that_does_not_fit_is_named_with_settings_that_make_it_fit():
    limit = ("--gpu-memory", "0.1")
    code, text = plan(*limit)
    assert code == 3 and "Stage 0 does not" not in text
    remedy = re.search(r"Stage 1 does not fit with all GPUs\. .*? With (.*?), it needs", text)
    code, text = plan(*limit, settings=remedy[1].split(" and "))
    assert code == 0 and "does not fit with all GPUs" not in text
    assert "Raise parallel.context" in plan(*limit, stages=[LONG | {"seq_length": 10**6}])[1]


def test_a_stage_longer_than_a_table_of_positions_is_refused():
    table = "model.megatron={position_embedding_type: learned_absolute, max_sequence_length: 512}"
    stages = [{"from_step": 5, "seq_length": 512}, {"from_step": 9, "seq_length": 513}]
    code, text = plan(stages=stages, settings=[table])
    assert code == 2 and "stage 1" not in text
    assert "stage 2: seq_length is 513, but the model has 512 positions. Set it to 512" in text


def test_a_stage_longer_than_a_hugging_face_model_needs_a_rotary_base():
    llama = {"model_type": "llama", "max_position_embeddings": 64}
    assert "has 64 positions" in too_long(llama, 65, accepted=32)
    assert too_long(llama, 64, accepted=32) is too_long(llama, 65, accepted=float("inf")) is None
    chunked = {"model_type": "llama4_text", "attention_chunk_size": 16}
    assert "beyond 16 tokens Llama 4 uses chunked" in too_long(chunked, 17, accepted=float("inf"))


@pytest.mark.parametrize("context", [1, 2])
def test_the_estimate_is_the_published_formula_for_a_gpt(context):
    """Korthikanti et al. 2022 count sbh (10 + 24 / t) bytes a layer, of which dropout masks are 2,
    and 32 sbh / t with sequence parallelism."""
    gpt = ["model={num_layers: 4, hidden_size: 64, num_attention_heads: 4}"]
    gpt += ["model.gated_linear_unit=false", "train.dtype=bfloat16", "train.micro_batch_size=1"]
    gpt += ["cluster={}", f"parallel={{tensor: 4, replicas: 2, pipeline: 2, context: {context}}}"]

    def per_token_and_channel(*more, pipeline_stage=0):
        config = load(DEMO, [*gpt, "train.seq_length=128", *more])
        return activation_bytes(config, sharded(config), pipeline_stage, 4, 8) * context / 128 / 64

    # The first stage keeps two microbatches of two layers, with others' keys and values.
    others = (context - 1) * 4 / 4
    assert per_token_and_channel() == 4 * (8 + 24 / 4 + others)
    assert per_token_and_channel("parallel.sequence_parallel=true") == 4 * (32 / 4 + others)
    assert per_token_and_channel("model.recompute_granularity=full") == 4 * 2 + 8 + 24 / 4 + others
    logits = 10 * 256 / 4 / 64
    assert per_token_and_channel(pipeline_stage=1) == 2 * (8 + 24 / 4 + others) + logits


@pytest.mark.parametrize("model", [(), ("model.num_moe_experts=4",)])
def test_the_estimate_is_near_what_autograd_keeps(model):
    config = load(DEMO, [*model, "train.dtype=float32", "train.micro_batch_size=1"])
    definition = definition_of(request_of(config))
    built = build_chunk(definition, ModelNumerics(torch.float32), whole_slot(definition))
    for each in built.parameters():
        each.data = torch.randn(each.shape) / 10
    weights, kept = {each.untyped_storage().data_ptr() for each in built.parameters()}, {}

    def keep(tensor):
        if (storage := tensor.untyped_storage()).data_ptr() not in weights:
            kept[storage.data_ptr()] = storage
        return tensor

    tokens = torch.randint(256, (1, config.train.seq_length))
    with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
        built(tokens, None, None, labels=tokens)
    measured = sum(each.nbytes() for each in kept.values())
    # On a CPU, norms and rotary embeddings are not fused, and keep more.
    assert 0.7 < activation_bytes(config, sharded(config), 0, 1, 1) / measured < 1.2

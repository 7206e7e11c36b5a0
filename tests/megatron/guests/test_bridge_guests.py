"""A replica of a Megatron Bridge recipe continues at reduced TP, and trains as stock Bridge."""

from functools import partial

import pytest
import torch

from tests.gpu.stock_megatron.bridge import with_bridge
from tests.megatron.support.bridge_jobs import EXACT, RECIPE, STOCK, run_recipe, write_base
from tests.megatron.support.disturbances import wait_for_growth
from tests.megatron.support.fp8_noise import check_within_noise
from tests.megatron.support.guests import (
    SETTINGS,
    check_like_stock,
    degrees,
    run_with_guests,
    steps_with_equal_weights,
)
from tests.megatron.support.jobs import kill

pytestmark = pytest.mark.chaos

JOB = f"{EXACT} train.global_batch_size=8 model.sequence_parallel=True"
TP2, TP4 = (f"model.tensor_model_parallel_size={size}" for size in (2, 4))
LLAMA = """model.num_query_groups=4 model.num_attention_heads=8 model.gated_linear_unit=True
model.position_embedding_type='rope' model.normalization='RMSNorm' model.add_bias_linear=False
model.share_embeddings_and_output_weights=False"""
EXPERTS = """model.num_moe_experts=4 model.expert_model_parallel_size=2 model.add_bias_linear=False
model.moe_token_dispatcher_type='alltoall' model.moe_aux_loss_coeff=0.1
model.moe_router_score_function='sigmoid' model.moe_router_enable_expert_bias=True"""
VIRTUAL = """model.pipeline_model_parallel_size=2 model.virtual_pipeline_model_parallel_size=2
model.num_layers=4"""
HYBRID = "model.hybrid_layer_pattern='*-|*-|*-'"


def run_guests(folder, *overrides, **options):
    with with_bridge():
        return run_with_guests(folder, *overrides, script=RECIPE, **options)


def test_a_replica_continues_at_reduced_tp_and_returns_to_full_size(stock, tmp_path):
    given = JOB, TP2, "train.train_iters=9"
    faults, patches = [kill(1, "backward", 1, heal_at_step=2)], [partial(wait_for_growth, 5)]
    job = run_guests(tmp_path, *given, gpus=4, faults=faults, patches=patches)
    assert degrees(job) == [[2, 2], [2, 1], [2, 2]], job.run.output
    reference = stock(*given, ranks=4, **STOCK)
    check_like_stock(job, reference)
    for ours, theirs in zip(job.ranks.ranks, reference.ranks, strict=True):
        torch.testing.assert_close(ours.optimizer_state, theirs.optimizer_state, atol=1e-5, rtol=0)
    assert {*steps_with_equal_weights(job)} >= {1, 2, 3}
    assert sum(line["flops"] for line in job.run.steps) == reference.ranks[0].flops


@pytest.mark.parametrize(
    ("more", "tensor", "stages"),
    [
        pytest.param(f"{TP4} {LLAMA} builder=True", 4, 1, id="padded"),
        pytest.param(f"{TP4} {LLAMA} model.hybrid_layer_pattern='*-'", 4, 1, id="hybrid"),
        pytest.param(f"{TP2} {EXPERTS} train.iterations_to_skip=[5]", 2, 1, id="experts"),
        pytest.param(f"{TP2} {VIRTUAL}", 2, 2, id="interleaved"),
    ],
)
def test_other_models_train_as_stock_bridge(stock, tmp_path, more, tensor, stages):
    gpus = 2 * tensor * stages
    job = run_guests(tmp_path, JOB, more, gpus=gpus, faults=[kill(1, "backward", 1)])
    assert degrees(job) == [[tensor, tensor], [tensor, tensor - 1]], job.run.output
    check_like_stock(job, stock(JOB, more, ranks=gpus, **STOCK), stages=stages)


@pytest.mark.parametrize(
    "more",
    [VIRTUAL, "builder=True", HYBRID, f"{HYBRID} builder=True"],
    ids=["interleaved", "builder", "hybrid", "hybrid builder"],
)
def test_a_replica_continues_with_fewer_stages(stock, tmp_path, more):
    given = EXACT, more, "model.pipeline_model_parallel_size=3 model.num_layers=6"
    given += ("train.global_batch_size=12",)
    job = run_guests(tmp_path, *given, gpus=6, faults=[kill(1, "backward", 1)])
    assert job.run.steps[-1]["degrees"] == [[1, 1, 1], [1, 1]], job.run.output
    check_like_stock(job, stock(*given, ranks=6, **STOCK), stages=3)


def test_full_fine_tuning_continues_at_reduced_tp(stock, tmp_path):
    given = JOB, TP2, f"peft=none base={write_base(tmp_path / 'data')}"
    job = run_guests(tmp_path, *given, gpus=4, faults=[kill(1, "backward", 1)])
    assert degrees(job) == [[2, 2], [2, 1]], job.run.output
    check_like_stock(job, stock(*given, ranks=4, **STOCK))


@pytest.mark.parametrize("recipe", ["fp8_delayed_scaling", "mxfp8", "nvfp4"])
def test_a_quantized_recipe_continues_at_reduced_tp(stock, tmp_path, recipe):
    model = f"{JOB} model.vocab_size=128 model.kv_channels=16 train.micro_batch_size=4"
    # Each TP degree would initialize other weights.
    first = stock(model, "train.train_iters=3", **STOCK).folder / "saved"
    fp8 = f"mixed_precision='bf16_with_{recipe}_mixed' train.global_batch_size=16"
    given = model, fp8, f"checkpoint.pretrained_checkpoint='{first}'"
    faults = [kill(2, "backward", 1)]
    job = run_recipe(tmp_path, *given, TP2, gpus=4, faults=faults, settings=SETTINGS)
    assert degrees(job) == [[2, 2], [2, 1]], job.run.output
    check_within_noise(job, stock(*given, TP2, ranks=4, **STOCK), stock(*given, ranks=2, **STOCK))

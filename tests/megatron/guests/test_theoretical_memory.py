"""The planner's estimate of a rank's memory agrees with Megatron's own formulas."""

from argparse import ArgumentParser
from dataclasses import replace

import pytest
import torch

from everstep.elastic.planning.costs.guest_costs import pace
from everstep.elastic.planning.costs.memory import whole_bytes, whole_peak
from everstep.elastic.planning.shape.model_sizes import GuestSize
from everstep.trainer.adapter.model_sizes import model_sizes
from everstep.trainer.model.job_shape import job_shape
from tests.unit.megatron_jobs import MegatronJob

# Megatron's formula for activations knows only GPT-3's layers, and includes dropout masks.
GPT3 = "--num-layers 96 --hidden-size 12288 --ffn-hidden-size 49152 --num-attention-heads 96"
LLAMA = """--num-layers 32 --hidden-size 4096 --ffn-hidden-size 14336 --num-attention-heads 32
--swiglu --group-query-attention --num-query-groups 8 --untie-embeddings-and-output-weights"""
MIXTRAL = f"{LLAMA} --num-experts 8 --moe-ffn-hidden-size 14336 --expert-model-parallel-size 8"
COMMON = """--bf16 --accumulate-allreduce-grads-in-fp32 --use-distributed-optimizer
--kv-channels 128 --sequence-parallel --expert-tensor-parallel-size 1"""
REPLICAS, MICROBATCHES = 8, 64


@pytest.fixture
def theory():
    pytest.importorskip("megatron.core", minversion="0.21")
    return pytest.importorskip("megatron.training.theoretical_memory_usage")


def job(flags, tensor, stages, chunks=None):
    from megatron.training.arguments import add_megatron_arguments

    args = add_megatron_arguments(ArgumentParser()).parse_args(f"{COMMON} {flags}".split())
    vars(args).update(
        tensor_model_parallel_size=tensor,
        pipeline_model_parallel_size=stages,
        virtual_pipeline_model_parallel_size=chunks,
        vocab_size=128256,
    )
    sizes = model_sizes(args)
    shape = job_shape(MegatronJob("", tensor, stages, REPLICAS, MICROBATCHES, 2048, sizes).config())
    model = replace(shape.megatron.model, mlp_matrices=sizes.get("mlp_matrices", 2))
    shape = shape.with_megatron(model=model, microbatch_group=stages if chunks else 0)
    # With these, the flags can stand in for Megatron's configs of the model and the optimizer.
    vars(args).update(
        transformer=args,
        should_pad_vocab=False,
        share_embeddings_and_output_weights=not args.untie_embeddings_and_output_weights,
        gated_linear_unit=args.swiglu,
        activation_func=torch.nn.functional.silu,
        num_moe_experts=args.num_experts,
        num_query_groups=model.sizes.query_groups,
    )
    return args, replace(shape, chunks=chunks or 1)


@pytest.mark.parametrize("layout", [(GPT3, 8, 8), (LLAMA, 2, 1), (MIXTRAL, 2, 4)])
def test_the_state_is_megatrons(theory, layout):
    args, shape = job(*layout)
    expected = theory.compute_weight_and_optimizer_memory(
        args, args, data_parallel_size=REPLICAS, world_size=shape.workers
    )
    assert whole_bytes(shape, REPLICAS) == pytest.approx(expected, rel=0.002)


@pytest.mark.parametrize(("flags", "layer"), [(LLAMA, "*-"), (MIXTRAL, "*E")], ids=["dense", "MoE"])
def test_a_hybrid_model_has_the_forecasts_of_the_same_gpt(theory, flags, layer):
    pattern = f"{layer * 16}|{layer * 16}/{layer}"
    _, gpt = job(f"{flags} --mtp-num-layers 1", 4, 2)
    _, hybrid = job(f"{flags} --num-layers 64 --hybrid-layer-pattern {pattern}", 4, 2)
    assert whole_peak(hybrid, REPLICAS) == whole_peak(gpt, REPLICAS)
    for guest in GuestSize(1, 3, 2), GuestSize(1, 4, 1):
        assert pace(hybrid, guest) == pace(gpt, guest)


def test_a_hybrid_model_has_only_the_attention_of_its_pattern(theory):
    def parameters(pattern):
        model = job(f"{LLAMA} --hybrid-layer-pattern {pattern}", 1, 1)[1].megatron.model
        return model.parameters(model.sizes, 1).dense

    assert parameters("*-*-") - parameters("*--") == 2 * 4096 * 128 * (32 + 8)


@pytest.mark.parametrize(("stages", "chunks"), [(1, None), (8, None), (8, 3)])
def test_the_activations_are_megatrons_without_its_dropout_masks(theory, stages, chunks):
    args, shape = job(GPT3, 8, stages, chunks)
    expected = theory.compute_activation_memory(
        args, MICROBATCHES, sequence_length=2048, micro_batch_size=1
    )
    activations = whole_peak(shape, REPLICAS) - whole_bytes(shape, REPLICAS)
    assert activations == pytest.approx(expected * 32 / 34, rel=0.01)

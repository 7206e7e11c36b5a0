"""From the same weights, `everstep megatron` trains as Megatron-LM's own loop does."""

import pytest

from everstep.trainer.config.file import load
from everstep.trainer.own_loop.model.metadata import model_metadata
from everstep.trainer.selftest.commands import DEMO_CONFIG
from tests.e2e.scripts.command import run_script
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL
from tests.gpu.stock_megatron.oracle import FOCAL
from tests.support.launcher import ONE_PIECE

# Dropout masks depend on the layout, and without the last flag so does the weight of a token.
FLAGS = f"""{SMALL} --weight-decay 0.1 --clip-grad 0.5 --lr-decay-style cosine
--hidden-dropout 0 --attention-dropout 0 --calculate-per-token-loss"""
TP2 = "--tensor-model-parallel-size 2"


@pytest.mark.chaos
def test_everstep_has_the_losses_of_stock_megatron_in_float32(stock, tmp_path):
    first_step = "--exit-interval 1 --save saved --save-interval 1"
    first = stock(FLAGS, first_step, transformer_engine=True)
    line = (FLAGS, TP2, f"--load {first.folder / 'saved'} --finetune")

    theirs = stock(*line, ranks=4, transformer_engine=True)
    ours = run_script(tmp_path, "--nproc-per-node 4 --set model.check=false", FOCAL, *line)

    assert ours.exit_code == 0, ours.output
    assert theirs.losses[-1] < theirs.losses[0] - 0.1
    assert [step["loss"] for step in ours.steps] == pytest.approx(theirs.losses, abs=1e-5, rel=0)
    norms = [step.grad_norm for step in theirs.steps.values()]
    assert [step["grad_norm"] for step in ours.steps] == pytest.approx(norms, rel=1e-4)
    rates = [step.next_learning_rate for step in theirs.steps.values()]
    assert [step["learning_rate"] for step in ours.steps[1:]] == pytest.approx(rates[:-1])
    assert {step["flops"] for step in ours.steps} == {first.ranks[0].flops}


@pytest.mark.chaos
def test_a_model_with_experts_has_megatrons_flops(stock):
    flags = """--train-iters 1 --lr-warmup-iters 0 --eval-iters 0 --swiglu --disable-bias-linear
    --group-query-attention --num-query-groups 2 --ffn-hidden-size 48 --num-experts 4
    --moe-ffn-hidden-size 16 --moe-router-topk 2 --vocab-size 256"""
    sizes = """num_layers=2 hidden_size=32 num_attention_heads=4 num_query_groups=2 vocab_size=256
    ffn_hidden_size=48 num_moe_experts=4 moe_ffn_hidden_size=16 moe_router_topk=2"""
    config = load(DEMO_CONFIG, [*ONE_PIECE, *(f"model.{each}" for each in sizes.split())])
    theirs = stock(SMALL, LOCAL_LAYERS, flags)
    assert 8 * 16 * model_metadata(config).flops_per_token(16) == theirs.ranks[0].flops

"""Transformer Engine's layers use the replica's TP group, at whatever size that has."""

import os
import threading
from contextlib import nullcontext
from unittest.mock import patch

import pytest

from everstep.trainer.own_loop.worker.events import Order
from everstep.trainer.own_loop.worker.runtime import Worker
from tests.emulator.forking import call
from tests.own_loop.cuda.jobs import kill, run_on_gpus, run_on_one_cpu
from tests.own_loop.cuda.one_rank import first_rank, job_with_metadata, losses_of
from tests.own_loop.jobs.checks import check_like_calm
from tests.support.launcher import shape

pytestmark = pytest.mark.chaos

MODEL = {
    "num_layers": 1,
    "hidden_size": 48,
    "num_attention_heads": 6,
    "num_query_groups": 6,
    "ffn_hidden_size": 96,
    "transformer_impl": "transformer_engine",
}
TE_CROSS_ENTROPY = (
    "model.megatron.cross_entropy_loss_fusion=true",
    "model.megatron.cross_entropy_fusion_impl=te",
)


def lose_the_replacement():
    """A patch: the first replacement dies when the survivors have built their model for the plan
    with it. No other one gets ready."""
    start, perform = Worker.start, Worker._perform

    def start_or_hang(worker, *args):
        if worker.member.incarnation > 2:
            threading.Event().wait()
        start(worker, *args)

    def perform_or_die(worker, effect):
        if worker.member.incarnation == 2 and effect is Order.PASS_BARRIER:
            os._exit(1)
        return perform(worker, effect)

    Worker.start, Worker._perform = start_or_hang, perform_or_die


def test_a_job_with_fused_cross_entropy_survives_a_reduction_and_an_abandoned_regrowth(tmp_path):
    settings = (
        *shape(tensor=3, replicas=2, sequence_parallel=True),
        *(f"model.{name}={value}" for name, value in MODEL.items()),
        "model.check=false",
        "train.dtype=float32",
        "train.seq_length=12",
    )
    run = run_on_gpus(
        tmp_path / "gpus",
        (*settings, *TE_CROSS_ENTROPY),
        [kill()],
        transformer_engine=True,
        patches=(lose_the_replacement,),
    )
    check_like_calm(run, run_on_one_cpu(tmp_path / "cpu", settings), 1e-5, failures=2)
    assert run.steps[0]["degrees"] != run.steps[-1]["degrees"]


def train(job):
    losses_of(first_rank(*job)).sum().backward()


def test_gradient_accumulation_fusion_needs_no_apex():
    job = job_with_metadata(MODEL | {"megatron": {"gradient_accumulation_fusion": True}})
    call(train, job, transformer_engine=True)


def check_amax_group(job):
    from everstep.trainer.own_loop.script.whole_model import alone

    model = first_rank(*job)
    group = model.slot.group
    # The second is how the loss function of a script calls the model.
    for context in (nullcontext, lambda: alone(group)):
        # Only the group matters, so the layers compute in bfloat16.
        with patch("transformer_engine.pytorch.fp8_autocast") as autocast, context():
            assert losses_of(model).isfinite().all()
        assert autocast.call_args.kwargs["fp8_group"] is group


@pytest.mark.parametrize("tp_only", [False, True])
def test_fp8_reduces_amax_within_the_replica(tp_only):
    fp8 = {"fp8": "hybrid", "fp8_recipe": "tensorwise", "tp_only_amax_red": tp_only}
    call(check_amax_group, job_with_metadata(MODEL | {"megatron": fp8}), transformer_engine=True)

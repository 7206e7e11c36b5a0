"""The comparison with stock Megatron finds each of these mistakes in the exchange with a guest."""

from functools import partial

import pytest

from tests.megatron.shrinking.test_fewer_replicas import SCRIPT, SHARDED
from tests.megatron.support.guests import (
    FLAGS,
    check_like_stock,
    degrees,
    run_with_guests,
    steps_with_equal_weights,
)
from tests.megatron.support.jobs import kill

pytestmark = pytest.mark.chaos

JOB = f"""{FLAGS} {SHARDED} --tensor-model-parallel-size 2 --sequence-parallel --train-iters 3
--lr-warmup-iters 1 --eval-iters 0 --clip-grad 0.1"""


def _instead_of_adding(add):
    """`add(plain)` takes the place of adding the guest's gradients."""
    from everstep.trainer.megatron_loop.reduced_tp.guest_exchange import GuestExchange

    begin = GuestExchange.training_begins

    def beginning(exchange, *given):
        begin(exchange, *given)
        plain = exchange._gradients.add
        exchange._gradients.add = lambda flow: (
            add(partial(plain, flow)) if flow == "gradients" else plain(flow)
        )

    GuestExchange.training_begins = beginning


def added_twice():
    _instead_of_adding(lambda plain: (plain(), plain()))


def scaled_wrongly():
    from everstep.trainer.megatron_loop.adapter.reduced_tp.metrics import Buffers

    distribute = Buffers.distribute
    Buffers.distribute = lambda buffers: distribute(buffers) * 1.01


def left_out_of_the_gradient_norm():
    """It is added after the gradient was clipped."""

    def add(plain):
        from megatron.core.optimizer.distrib_optimizer import DistributedOptimizer

        update = DistributedOptimizer.step_with_ready_grads

        def updating(optimizer):
            DistributedOptimizer.step_with_ready_grads = update
            plain()
            return update(optimizer)

        DistributedOptimizer.step_with_ready_grads = updating

    _instead_of_adding(add)


def left_out_for_layer_norms():
    from everstep.trainer.megatron_loop.adapter.reduced_tp.blocks import Shards

    taken = Shards.taken

    def taking(shards, **named):
        held = taken(shards, **named)
        return [it for it in held if not (named.get("of_gradient") and "norm" in it.block.name)]

    Shards.taken = taking


def stale_parameter():
    """The guest keeps one block of weights as it was in its first step."""
    from everstep.ntp.padded.guest_link import OneByOne

    receive = OneByOne.receive

    def receiving(flows):
        receive(flows)
        if flows._packed and not hasattr(flows, "stale"):
            flows.stale = flows._packed[0].pairs.pop()

    OneByOne.receive = receiving


@pytest.mark.parametrize(
    "bug",
    [
        None,
        added_twice,
        scaled_wrongly,
        left_out_of_the_gradient_norm,
        left_out_for_layer_norms,
        stale_parameter,
    ],
)
def test_a_planted_bug_is_caught(stock, tmp_path, bug):
    # In the first step, no known result lets the check of the recovery find the bug first.
    faults = [kill(0, "forward", 1)]
    job = run_with_guests(tmp_path, JOB, gpus=4, faults=faults, patches=[bug] if bug else [])
    assert (job.run.summary["outcome"], degrees(job)[-1]) == ("completed", [2, 1]), job.run.output
    reference = stock(JOB, ranks=4, script=SCRIPT, transformer_engine=True)
    if bug is None:
        check_like_stock(job, reference)
        assert steps_with_equal_weights(job) == [0, 1, 2]
    elif bug is stale_parameter:
        with pytest.raises(AssertionError, match="has other weights"):
            steps_with_equal_weights(job)
    else:
        with pytest.raises(AssertionError):
            check_like_stock(job, reference)

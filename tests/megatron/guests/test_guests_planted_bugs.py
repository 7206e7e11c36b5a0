"""The comparison with stock Megatron finds each of these mistakes in the exchange with a guest."""

import pytest

from tests.megatron.support.flags import SHARDED
from tests.megatron.support.guest_bugs import _instead_of_adding, added_twice
from tests.megatron.support.guests import (
    FLAGS,
    check_like_stock,
    degrees,
    run_with_guests,
    steps_with_equal_weights,
)
from tests.megatron.support.jobs import kill
from tests.megatron.support.numbered import SCRIPT

pytestmark = pytest.mark.chaos

JOB = f"""{FLAGS} {SHARDED} --tensor-model-parallel-size 2 --sequence-parallel --train-iters 3
--lr-warmup-iters 1 --eval-iters 0 --clip-grad 0.1"""


def scaled_wrongly():
    from everstep.trainer.features.reduced_tp.guest_model.metrics import Buffers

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
    from everstep.trainer.features.reduced_tp.guest_model.blocks import Shards

    taken = Shards.taken

    def taking(shards, **kwargs):
        held = taken(shards, **kwargs)
        return [it for it in held if not (kwargs.get("of_gradient") and "norm" in it.block.name)]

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

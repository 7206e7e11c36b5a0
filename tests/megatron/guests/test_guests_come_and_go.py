"""Two replicas lose a GPU each, continue as guests, and become full replicas again."""

from functools import partial

import pytest
import torch

from tests.megatron.support.disturbances import wait_for_growth
from tests.megatron.support.flags import EXPERTS, SHARDED
from tests.megatron.support.guests import (
    FLAGS,
    check_like_stock,
    degrees,
    run_with_guests,
    steps_with_equal_weights,
)
from tests.megatron.support.jobs import kill
from tests.megatron.support.numbered import SCRIPT

JOB = f"""{FLAGS} {SHARDED} --ddp-bucket-size 3000 --train-iters 12 --global-batch-size 12
--eval-interval 3 --save saved --save-interval 4"""
TP4 = "--tensor-model-parallel-size 4 --sequence-parallel"
TP2_PP2 = "--tensor-model-parallel-size 2 --pipeline-model-parallel-size 2 --sequence-parallel"
EP2 = f"{EXPERTS} --expert-model-parallel-size 2"


@pytest.mark.parametrize(
    ("flags", "gpus", "stages", "lost", "expected"),
    [
        pytest.param(EP2, 2, 1, (0, 5), [[1] * 6, [1] * 5, [1] * 4], id="EP2 x DP3"),
        pytest.param(
            *(TP4, 4, 1, (0, 2), [[4, 4, 4], [3, 4, 4], [3, 4, 3]]),
            id="TP4 x DP3",
            marks=pytest.mark.chaos,
        ),
        pytest.param(
            # The first loss idles a GPU of the other stage, which is a spare for the second.
            *(TP2_PP2, 4, 2, (0, 2), [[2, 2, 2], [1, 2, 2], [1, 2, 2]]),
            id="TP2 x PP2 x DP3",
            marks=pytest.mark.chaos,
        ),
    ],
)
def test_two_guests_come_and_go(stock, tmp_path, flags, gpus, stages, lost, expected):
    faults = [
        kill(1, "backward", lost[0], heal_at_step=6),
        kill(4, "forward", lost[1], heal_at_step=6),
    ]
    job = run_with_guests(
        tmp_path,
        JOB,
        flags,
        nodes=3,
        gpus=gpus,
        faults=faults,
        patches=[partial(wait_for_growth, 9)],
    )
    planned = degrees(job)
    assert (planned[:3], planned[-1]) == (expected, expected[0]), job.run.output
    reference = stock(JOB, flags, ranks=3 * gpus, script=SCRIPT, transformer_engine=True)
    check_like_stock(job, reference, stages=stages)
    for ours, theirs in zip(job.ranks.ranks, reference.ranks, strict=True):
        torch.testing.assert_close(ours.optimizer_state, theirs.optimizer_state, atol=1e-5, rtol=0)
    assert {*steps_with_equal_weights(job)} >= {*range(1, 9)}

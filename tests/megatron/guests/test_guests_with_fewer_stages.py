"""A replica that has lost pipeline stages keeps training, and computes what stock Megatron does."""

from functools import partial
from typing import NamedTuple

import pytest
import torch

from tests.megatron.support.disturbances import wait_for_growth
from tests.megatron.support.flags import EXPERTS, MTP, SHARDED, VIRTUAL
from tests.megatron.support.guests import (
    FLAGS,
    check_like_stock,
    run_with_guests,
    steps_with_equal_weights,
)
from tests.megatron.support.hybrid import SCRIPT as HYBRID
from tests.megatron.support.jobs import kill
from tests.megatron.support.numbered import SCRIPT

JOB = f"{FLAGS} {SHARDED} --ddp-bucket-size 3000 --train-iters 9 --eval-interval 3"
PP2 = "--pipeline-model-parallel-size 2"
PP4 = """--pipeline-model-parallel-size 4 --num-layers 8 --num-layers-per-virtual-pipeline-stage 1
--global-batch-size 16"""
UNTIED = "--untie-embeddings-and-output-weights"


class Case(NamedTuple):
    """A job with these `degrees` loses the GPUs at (stage, slot) of its last replica.

    Embeddings are tied unless the flags say otherwise.
    """

    flags: str
    degrees: list
    lost: list
    reduced: list
    script: object = SCRIPT


QUICK = {"PP2 + PP1 with experts": Case(f"{PP2} {EXPERTS}", [[1, 1]] * 2, [(0, 0)], [[1, 1], [1]])}
SLOW = {
    "interleaved PP4 + PP3": Case(PP4, [[1] * 4] * 2, [(1, 0)], [[1] * 4, [1] * 3]),
    "interleaved PP4 + PP3, untied, with experts and a per-token loss": Case(
        f"{PP4} {UNTIED} {EXPERTS} --moe-layer-freq 2 --calculate-per-token-loss",
        [[1] * 4] * 2,
        [(3, 0)],
        [[1] * 4, [1] * 3],
    ),
    "interleaved TP2 x PP4 + TP1 x PP3": Case(
        f"{PP4} --tensor-model-parallel-size 2 --sequence-parallel",
        [[2] * 4] * 2,
        [(0, 0), (0, 1), (1, 0), (2, 0), (3, 0)],
        [[2] * 4, [1] * 3],
    ),
    "interleaved PP2 + PP1": Case(VIRTUAL, [[1, 1]] * 2, [(1, 0)], [[1, 1], [1]]),
    "EP2 x PP3 + EP2 x PP2 with MTP and the script's own layout": Case(
        f"""{EXPERTS} {MTP} {UNTIED} --expert-model-parallel-size 2
        --pipeline-model-parallel-size 3 --num-layers 3
        --pipeline-model-parallel-layout Et|tt|mL --global-batch-size 12""",
        [[1] * 3] * 4,
        [(1, 0)],
        [[1] * 3] * 2 + [[1] * 2] * 2,
    ),
    "hybrid, interleaved PP3 + PP2 with experts and MTP": Case(
        f"""{EXPERTS} {MTP} {UNTIED} --pipeline-model-parallel-size 3 --global-batch-size 12
        --num-layers 11 --hybrid-layer-pattern *-|*|E*|E-|*E|*E/*E""",
        [[1] * 3] * 2,
        [(1, 0)],
        [[1] * 3, [1] * 2],
        HYBRID,
    ),
    "hybrid, PP2 + PP1": Case(
        f"{PP2} --num-layers 4 --hybrid-layer-pattern *-*-",
        [[1, 1]] * 2,
        [(0, 0)],
        [[1, 1], [1]],
        HYBRID,
    ),
}


@pytest.mark.parametrize(
    "name", [*QUICK, *(pytest.param(n, marks=pytest.mark.chaos) for n in SLOW)]
)
def test_a_replica_continues_with_fewer_stages_and_grows_back(stock, tmp_path, name):
    case = (QUICK | SLOW)[name]
    gpus, last = sum(map(sum, case.degrees)), len(case.degrees) - 1
    faults = [kill(1, "forward", last, slot, stage, heal_at_step=2) for stage, slot in case.lost]
    patches = [partial(wait_for_growth, 5)]
    job = run_with_guests(
        tmp_path, JOB, case.flags, gpus=gpus, faults=faults, patches=patches, script=case.script
    )
    trained = [line["degrees"] for line in job.run.steps]
    assert (trained[2:3], trained[-1:]) == ([case.reduced], [case.degrees]), job.run.output
    reference = stock(JOB, case.flags, ranks=gpus, script=case.script, transformer_engine=True)
    check_like_stock(job, reference, stages=len(case.degrees[0]))
    for ours, theirs in zip(job.ranks.ranks, reference.ranks, strict=True):
        torch.testing.assert_close(ours.optimizer_state, theirs.optimizer_state, atol=1e-5, rtol=0)
    assert {*steps_with_equal_weights(job)} >= {1, 2, 3}

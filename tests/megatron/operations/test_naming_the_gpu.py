"""A GPU that keeps computing NaN is removed alone, although its error reaches its replica."""

from functools import partial
from math import nan

import pytest

from tests.megatron.support import guests
from tests.megatron.support.flags import TP3
from tests.megatron.support.jobs import check_same_bits, kill
from tests.megatron.support.reruns import FLAGS
from tests.megatron.support.wrong_gpus import (
    BACKWARD,
    FORWARD,
    break_gpus,
    check_removed_alone,
    run,
)

TP2_PP2 = "--tensor-model-parallel-size 2 --pipeline-model-parallel-size 2"


@pytest.mark.chaos
@pytest.mark.parametrize("ranks", [(0, 3, 5, 6), (2, 1, 7, 4)], ids=str)
def test_one_spare_replaces_each_gpu_that_computes_nan(stock, tmp_path, ranks):
    directions = FORWARD, BACKWARD, FORWARD, BACKWARD
    faults = {1 + n: (rank, directions[n], nan) for n, rank in enumerate(ranks)}
    job = run(tmp_path, faults, *FLAGS, TP2_PP2, gpus=12, spares=4)

    check_removed_alone(job, faults)
    check_same_bits(job, stock(*FLAGS, TP2_PP2, ranks=8))


def test_one_spare_is_enough_for_a_nan_that_reaches_a_whole_replica(tmp_path):
    faults = {2: (1, BACKWARD, nan)}
    flags = *FLAGS, "--tensor-model-parallel-size 2 --train-iters 3 --global-batch-size 4"
    job = run(tmp_path, faults, *flags, gpus=3, spares=1, settings=["megatron.recovery=restart"])

    check_removed_alone(job, faults)
    assert "node0/1 was the first to send a wrong tensor" in job.entries("anomaly")[0]["reason"]


@pytest.mark.chaos
def test_a_nan_in_a_guest_is_traced_to_one_of_its_gpus(tmp_path):
    faults = {4: (4, FORWARD, nan)}
    job = guests.run_with_guests(
        tmp_path,
        f"{guests.FLAGS} {TP3} --global-batch-size 4",
        gpus=6,
        faults=[kill(1, "forward", replica=1)],
        patches=[partial(break_gpus, tmp_path, faults)],
    )

    check_removed_alone(job, faults)
    assert guests.degrees(job)[:5] == [[3, 3], [3, 2], [3, 2], [3, 2], [3]]


@pytest.mark.chaos
def test_without_a_spare_the_gpu_is_named_once_its_replica_is_dropped(tmp_path):
    faults = {2: (6, FORWARD, nan)}
    job = run(tmp_path, faults, *FLAGS, TP2_PP2, "--train-iters 3 --global-batch-size 4", gpus=8)

    check_removed_alone(job, faults)


@pytest.mark.chaos
def test_a_nan_in_an_expert_is_traced_through_an_interleaved_pipeline(tmp_path):
    flags = f"""{guests.FLAGS} {TP2_PP2} --sequence-parallel --num-layers 4 --train-iters 3
    --num-layers-per-virtual-pipeline-stage 1 --num-experts 2 --expert-model-parallel-size 2
    --moe-token-dispatcher-type alltoall --disable-bias-linear --global-batch-size 4"""
    faults = {1: (6, BACKWARD, nan)}
    job = run(
        tmp_path, faults, flags, gpus=9, spares=1, script=guests.SCRIPT, transformer_engine=True
    )

    check_removed_alone(job, faults)

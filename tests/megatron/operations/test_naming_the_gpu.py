"""A GPU that computes wrong results is removed alone, although its error reaches its replica."""

from functools import partial
from math import nan

import pytest

from tests.megatron.support import guests
from tests.megatron.support.flags import TP2, TP3
from tests.megatron.support.jobs import check_same_bits, kill, run_job
from tests.megatron.support.reruns import FLAGS, anomalies
from tests.megatron.support.wrong_gpus import (
    BACKWARD,
    FORWARD,
    SPIKES,
    break_gpus,
    check_removed_alone,
    run,
)

TP2_PP2 = "--tensor-model-parallel-size 2 --pipeline-model-parallel-size 2"
STEADY = "--train-iters 11 --lr 1e-4 --lr-warmup-iters 0 --global-batch-size 4 --eval-interval 99"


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
    assert guests.degrees(job)[:4] == [[3, 3], [3, 2], [3, 2], [3]]


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("rank", "direction", "factor", "spares"),
    [(3, BACKWARD, 1e5, 0), (4, BACKWARD, 1e5, 4), (6, FORWARD, nan, 0)],
)
def test_a_gpu_is_named_once_its_replica_is_replaced_or_dropped(
    tmp_path, rank, direction, factor, spares
):
    faults = {10: (rank, direction, factor)}
    job = run(
        tmp_path, faults, *FLAGS, TP2_PP2, STEADY, gpus=8 + spares, spares=spares, settings=SPIKES
    )

    check_removed_alone(job, faults)


@pytest.mark.chaos
def test_a_finite_error_in_a_guest_removes_only_the_guest(tmp_path):
    spike = kill(10, "forward", 1, 1, kind="spike", args={"factor": 100, "persistent": True})
    flags = f"{guests.FLAGS} {TP2} {STEADY}"
    faults = [kill(8, "forward", replica=1), spike]
    job = guests.run_with_guests(tmp_path, flags, gpus=4, faults=faults, settings=SPIKES)

    assert anomalies(job)[-1] == (10, "persistent", "fence", "node0/3"), job.run.output


@pytest.mark.chaos
def test_a_loss_spike_is_traced_to_the_gpu_with_the_wrong_logits(tmp_path):
    # The GPU spoils the control too, so the detector must already judge the step before the spike.
    spike = kill(11, "forward", 0, 1, 1, kind="spike", args={"factor": 100, "persistent": True})
    flags = *FLAGS, TP2_PP2, STEADY, "--train-iters 12"
    settings = *SPIKES, "megatron.recovery=restart"
    job = run_job(tmp_path, *flags, gpus=8, faults=[spike], settings=settings)

    assert anomalies(job)[-1] == (10, "persistent", "fence", "node0/5"), job.run.output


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

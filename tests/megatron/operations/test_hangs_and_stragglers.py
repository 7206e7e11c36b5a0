"""A rank that hangs or is slow is named, and no other one."""

import os
import subprocess
import time
from functools import partial

import pytest
import torch

from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED
from tests.megatron.support import packed
from tests.megatron.support.jobs import EVERY_STEP, check_in_place, check_same_bits, kill, run_job
from tests.megatron.support.stragglers import (
    IMPATIENT,
    blamed,
    check_named_in_turn,
    struck,
    stuck,
)

FLAGS = SMALL, TUNED, LOCAL_LAYERS
EIGHT_RANKS = "--tensor-model-parallel-size 2 --pipeline-model-parallel-size 2 --eval-iters 0"
HALVES = [(0, 3, 5, 6), (1, 2, 4, 7)]
"""The eight ranks in two jobs, each of which has both replicas, stages and TP ranks."""


def place_of(rank):
    return {"slot": rank % 2, "replica": rank // 2 % 2, "stage": rank // 4}


def test_the_rank_that_all_wait_for_is_named_with_its_line_and_replaced(stock, tmp_path):
    faults = [stuck(3, "backward", replica=1)]
    job = run_job(tmp_path, *FLAGS, faults=faults, settings=IMPATIENT)

    (hang,) = job.entries("hang")
    assert (hang["cause"], hang["devices"], hang["step"]) == ("stuck", ["node0/1"], 3)
    assert "rank 1 (node0/1) is at pipeline_parallel/schedules.py:" in hang["reason"]
    assert "while rank 0 started" in hang["reason"]
    assert blamed(job) == [("node0/1", "hang")]
    check_same_bits(job, stock(*FLAGS, ranks=2))


@pytest.mark.chaos
def test_hangs_in_a_pipeline_with_tensor_parallelism_on_two_nodes(stock, tmp_path):
    flags = *FLAGS, "--tensor-model-parallel-size 2 --pipeline-model-parallel-size 2"
    flags += ("--train-iters 14 --eval-interval 100",)
    faults = [stuck(4, "forward", slot=1), stuck(10, "backward", stage=1)]
    settings = (*IMPATIENT, "health.progress_floor_seconds=15")
    job = run_job(tmp_path, *flags, nodes=2, faults=faults, settings=settings)

    assert [each["devices"] for each in job.entries("hang")] == [["node0/1"], ["node1/0"]]
    assert blamed(job) == [("node0/1", "hang"), ("node1/0", "hang")]
    check_same_bits(job, stock(*flags, ranks=4))


@pytest.mark.chaos
@pytest.mark.parametrize("phase", ["rebuild", "evaluation", "checkpoint"])
def test_a_hang_outside_a_step_ends_after_the_distributed_timeout(stock, tmp_path, phase):
    flags = *FLAGS, "--save saved --save-interval 5 --distributed-timeout-minutes 1"
    settings = IMPATIENT
    if phase != "evaluation":
        # The other rank waits for a vote there, and not in a collective.
        settings += ("health.progress_initial_seconds=40",)
    job = run_job(tmp_path, *flags, faults=[stuck(0, phase, replica=1)], settings=settings)

    (stall,) = job.entries("stalled")
    assert "--distributed-timeout-minutes" in stall["reason"]
    assert blamed(job) == ([] if phase == "checkpoint" else [("node0/1", "hang")])
    check_same_bits(job, stock(*FLAGS, ranks=2))


@pytest.mark.chaos
def test_a_hang_in_the_second_step_ends_at_the_timeout_after_init(tmp_path):
    flags = *FLAGS, "--distributed-timeout-seconds-after-init 20"
    job = run_job(tmp_path, *flags, faults=[stuck(1, "backward", replica=1)], settings=IMPATIENT)

    (stall,) = job.entries("stalled")
    assert "more than 20 s (the timeout of its process group" in stall["reason"]
    assert blamed(job) == [("node0/1", "hang")]


@pytest.mark.chaos
def test_a_kept_rank_waits_for_a_new_one_beyond_the_timeout(stock, tmp_path):
    flags = *FLAGS, "--distributed-timeout-minutes 1"
    faults = [kill(3, "forward", replica=1, heal_at_step=0)]
    settings = ["health.quiesce_timeout_seconds=300"]
    job = run_job(tmp_path, *flags, faults=faults, settings=settings, patches=[import_slowly])

    check_in_place(job, stock(*FLAGS, ranks=2), kept=[1])


def import_slowly():
    """A patch: the new process of a recovery in place takes over a minute to reach the script."""
    from everstep.trainer.rank.rank import Rank

    run = Rank.run

    def run_late(rank, assignment):
        time.sleep(70 * assignment.plan.is_in_place)
        run(rank, assignment)

    Rank.run = run_late


@pytest.mark.chaos
def test_a_rank_without_heartbeats_is_named(stock, tmp_path):
    faults = [
        kill(2, "forward", replica=1, kind="lock_gil", heal_at_step=0),
        kill(4, "optimizer", kind="sigstop", heal_at_step=0),
    ]
    settings = (*IMPATIENT, "health.heartbeat_timeout_seconds=15")
    job = run_job(tmp_path, *FLAGS, faults=faults, settings=settings)

    names = [
        each["reason"].partition(" did not reach the collective")[0] for each in job.entries("hang")
    ]
    assert names == ["rank 1 (node0/1)", "rank 0 (node0/0)"]
    assert [device for device, _ in blamed(job)] == struck(job)
    assert "faults/in_worker.py" in job.entries("failure")[0]["log"][1]
    assert "state T (stopped)" in (tmp_path / "run/logs/node0-0.1.log").read_text()
    check_same_bits(job, stock(*FLAGS, ranks=2))


def delay_a_read(seconds, rank=1, *, in_each_process=False):
    """A patch: the loader of a rank takes so long for a microbatch of step 4, the first time."""
    from pathlib import Path

    from everstep.trainer.features.hangs.watch import RankMonitor

    install = RankMonitor.attach

    def install_over_a_slow_loader(watch, *arguments):
        from megatron.core.rerun_state_machine import RerunDataIterator

        read = RerunDataIterator.__next__

        def slow_read(iterator):
            mark = Path(f"was-slow-{os.getpid() * in_each_process}")
            if (watch._assignment.rank, watch.step) == (rank, 4) and not mark.exists():
                mark.touch()
                time.sleep(seconds)
            return read(iterator)

        RerunDataIterator.__next__ = slow_read
        install(watch, *arguments)

    RankMonitor.attach = install_over_a_slow_loader


@pytest.mark.chaos
@pytest.mark.parametrize(("seconds", "failures"), [(20, []), (10**6, [("node0/1", "hang")])])
def test_a_data_loader_has_a_deadline_of_its_own(stock, tmp_path, seconds, failures):
    settings = (*IMPATIENT, "health.data_timeout_seconds=25")
    job = run_job(tmp_path, *FLAGS, settings=settings, patches=[partial(delay_a_read, seconds)])

    assert not job.entries("stalled")
    assert blamed(job) == failures
    check_same_bits(job, stock(*FLAGS, ranks=2))


@pytest.mark.chaos
def test_a_read_that_always_outlasts_its_deadline_is_sat_out_in_the_third_attempt(stock, tmp_path):
    settings = (*IMPATIENT, "health.data_timeout_seconds=1", "health.progress_initial_seconds=10")
    patch = partial(delay_a_read, 20, rank=0, in_each_process=True)
    job = run_job(tmp_path, *FLAGS, gpus=1, settings=settings, patches=[patch])

    assert blamed(job) == [("node0/0", "hang")] * 2
    check_same_bits(job, stock(*FLAGS, ranks=1))


@pytest.mark.chaos
def test_a_slow_gpu_is_told_from_its_tensor_parallel_neighbour_and_replaced(stock, tmp_path):
    flags = *FLAGS, "--tensor-model-parallel-size 2 --train-iters 28 --eval-interval 100"
    flags += ("--global-batch-size 4",)
    faults = [kill(10, "forward", slot=1, kind="slow", args={"factor": 5})]
    settings = ["health.straggler_seconds=0.1", "health.report_seconds=0.2", EVERY_STEP]
    job = run_job(tmp_path, *flags, gpus=3, spares=1, faults=faults, settings=settings)

    assert {each["device"] for each in job.entries("straggler")} == {"node0/1"}
    assert [*job.entries("plan")[-1]["slots"].values()] == ["node0/2#1"]
    check_same_bits(job, stock(*flags, ranks=2))


def instead_of_sticking(trouble):
    """A patch: the fault `stuck` calls `trouble`."""
    from everstep.elastic.faults import in_worker

    in_worker.carry_out = lambda _: trouble()


def launch_an_endless_kernel():
    torch.cuda._sleep(10**14)


@pytest.mark.chaos
@pytest.mark.parametrize("ranks", HALVES, ids=str)
def test_a_gpu_that_hangs_in_a_kernel_is_named_alone(stock, tmp_path, ranks):
    flags = *FLAGS, EIGHT_RANKS, "--train-iters 20 --global-batch-size 4"
    moments = (3, "forward"), (8, "backward"), (13, "backward"), (18, "forward")
    faults = [stuck(*when, **place_of(rank)) for when, rank in zip(moments, ranks, strict=True)]
    patches = [partial(instead_of_sticking, launch_an_endless_kernel)]
    job = run_job(tmp_path, *flags, gpus=8, faults=faults, settings=IMPATIENT, patches=patches)

    deadlocks, kernels = job.entries("hang")[::2], job.entries("hang")[1::2]
    names = [each["reason"].partition(" (")[0] for each in kernels]
    assert names == [f"the GPU of rank {rank}" for rank in ranks]
    assert all(each["devices"] == [] for each in deadlocks)
    assert any("has not finished collective" in each["reason"] for each in deadlocks)
    assert blamed(job) == [(device, "hang") for device in struck(job)]
    check_in_place(job, stock(*flags, ranks=8), kept=[7] * len(ranks))


def close_nccls_connections():
    """Only the peers notice, since this rank then waits for them in gloo."""
    from megatron.core import parallel_state

    torch.cuda.synchronize()
    for group in torch.distributed.distributed_c10d._world.pg_map:
        if group.name() == "nccl":
            group.abort()
    torch.distributed.barrier(parallel_state.get_data_parallel_group_gloo())


def test_an_error_of_nccl_starts_a_recovery_without_a_timeout(stock, tmp_path, monkeypatch):
    reference = stock(*FLAGS, ranks=2)
    monkeypatch.setenv("NCCL_P2P_DISABLE", "1")
    patches = [partial(instead_of_sticking, close_nccls_connections)]
    job = run_job(tmp_path, *FLAGS, faults=[stuck(3, "forward", replica=1)], patches=patches)

    (lost,) = job.entries("connection_lost")
    assert lost["detail"].startswith("NCCL reported an error in ")
    assert not job.entries("stalled") + job.entries("in_place_failed") + blamed(job)
    check_in_place(job, reference, kept=[2])


def write_to_slow_storage():
    subprocess.run("sleep 20; cat >/dev/null", shell=True, input=bytes(2**20), check=True)


@pytest.mark.chaos
def test_the_short_deadline_pauses_while_a_rank_writes_within_a_step(stock, tmp_path):
    faults = [stuck(3, "backward", replica=1)]
    patches = [partial(instead_of_sticking, write_to_slow_storage)]
    job = run_job(tmp_path, *FLAGS, faults=faults, settings=IMPATIENT, patches=patches)

    assert struck(job) and not job.entries("stalled")
    check_same_bits(job, stock(*FLAGS, ranks=2))


@pytest.mark.chaos
def test_each_gpu_that_is_one_and_a_half_times_slower_is_named_alone(tmp_path):
    check_named_in_turn(tmp_path, [*FLAGS, EIGHT_RANKS], [*map(place_of, range(8))], gpus=8)


@pytest.mark.chaos
def test_a_slow_gpu_is_named_with_context_parallelism(tmp_path):
    flags = SMALL, TUNED, "--context-parallel-size 2"
    check_named_in_turn(tmp_path, flags, [{"replica": 1}], transformer_engine=True)


@pytest.mark.chaos
def test_a_slow_gpu_is_named_with_packed_sequences(tmp_path):
    check_named_in_turn(tmp_path, [packed.SFT], [{"replica": 1}], **packed.OPTIONS)

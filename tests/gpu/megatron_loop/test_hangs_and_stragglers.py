"""A rank of Megatron's loop that hangs or is slow is named, and no other one."""

import time
from functools import partial

import pytest

from tests.gpu.megatron_loop.jobs import check_same_bits, kill, run_job
from tests.gpu.stock_megatron.jobs import LOCAL_LAYERS, SMALL, TUNED

FLAGS = SMALL, TUNED, LOCAL_LAYERS
IMPATIENT = ("health.progress_floor_seconds=8", "health.heartbeat_seconds=0.5")


def stuck(step, phase, **place):
    return kill(step, phase, **place, kind="stuck", heal_at_step=0)


def blamed(job):
    return [(each["device"], each["kind"]) for each in job.entries("failure")]


def struck(job):
    return [each["member"].partition("#")[0] for each in job.entries("fault_injected")]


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
    settings = (*IMPATIENT, "health.progress_initial_seconds=40")
    job = run_job(tmp_path, *flags, faults=[stuck(0, phase, replica=1)], settings=settings)

    (stall,) = job.entries("stalled")
    assert "--distributed-timeout-minutes" in stall["reason"]
    assert blamed(job) == ([] if phase == "checkpoint" else [("node0/1", "hang")])
    check_same_bits(job, stock(*FLAGS, ranks=2))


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
    check_same_bits(job, stock(*FLAGS, ranks=2))


def delay_a_read(seconds):
    """A patch: the loader of rank 1 takes so long for a microbatch of step 4, the first time."""
    from pathlib import Path

    from everstep.trainer.megatron_loop.watch import Watch

    install = Watch.attach

    def install_over_a_slow_loader(watch):
        from megatron.core.rerun_state_machine import RerunDataIterator

        read = RerunDataIterator.__next__

        def slow_read(iterator):
            if (watch._assignment.rank, watch.step) == (1, 4) and not Path("was-slow").exists():
                Path("was-slow").touch()
                time.sleep(seconds)
            return read(iterator)

        RerunDataIterator.__next__ = slow_read
        install(watch)

    Watch.attach = install_over_a_slow_loader


@pytest.mark.chaos
@pytest.mark.parametrize(("seconds", "failures"), [(20, []), (10**6, [("node0/1", "hang")])])
def test_a_data_loader_has_a_deadline_of_its_own(stock, tmp_path, seconds, failures):
    settings = (*IMPATIENT, "health.data_timeout_seconds=25")
    job = run_job(tmp_path, *FLAGS, settings=settings, patches=[partial(delay_a_read, seconds)])

    assert not job.entries("stalled")
    assert blamed(job) == failures
    check_same_bits(job, stock(*FLAGS, ranks=2))


@pytest.mark.chaos
def test_a_slow_gpu_is_told_from_its_tensor_parallel_neighbour_and_replaced(stock, tmp_path):
    flags = *FLAGS, "--tensor-model-parallel-size 2 --train-iters 28 --eval-interval 100"
    flags += ("--global-batch-size 4",)
    faults = [kill(10, "forward", slot=1, kind="slow", args={"factor": 5})]
    settings = ["health.straggler_seconds=0.1", "health.report_seconds=0.2"]
    job = run_job(tmp_path, *flags, gpus=3, spares=1, faults=faults, settings=settings)

    assert {each["device"] for each in job.entries("straggler")} == {"node0/1"}
    assert [*job.entries("plan")[-1]["slots"].values()] == ["node0/2#1"]
    check_same_bits(job, stock(*flags, ranks=2))

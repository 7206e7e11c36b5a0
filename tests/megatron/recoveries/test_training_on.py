"""A job trains without a killed rank's replica, and takes it back when the successor is warm."""

import os
from functools import partial

import pytest

from tests.gpu.stock_megatron.jobs import SMALL
from tests.megatron.support.disturbances import wait_for_growth
from tests.megatron.support.jobs import check_same_bits, kill, run_job
from tests.megatron.support.spares import treat_start_as_slow

FLAGS = (
    f"{SMALL} --num-layers 1 --global-batch-size 6 --eval-iters 0 --train-iters 16",
    "--hidden-dropout 0 --attention-dropout 0 --adam-eps 1e-3",
)
OPTIONS = {"transformer_engine": True}
KILL = kill(3, "backward", 2, heal_at_step=0)


def warm_up_until(step, pipe):
    """A patch: no process is warm before the job has reached `step`, however tiny its model."""
    from everstep.trainer.rank.rank import Rank
    from everstep.trainer.rank.steps import StepCoordinator

    begin, warm_up = StepCoordinator.step_begins, Rank.warm_up

    def beginning(steps, number):
        if number == step:
            os.open(pipe, os.O_RDWR)
        begin(steps, number)

    def warming(rank, order):
        # This returns once any rank has the pipe open.
        os.close(os.open(pipe, os.O_RDONLY))
        warm_up(rank, order)

    StepCoordinator.step_begins, Rank.warm_up = beginning, warming


def run(folder, *flags, faults=(KILL,), patches=()):
    os.mkfifo(pipe := folder / "reached")
    timing = partial(wait_for_growth, 7), partial(warm_up_until, 7, pipe)
    patches = [treat_start_as_slow, *timing, *patches]
    return run_job(folder, *FLAGS, *flags, gpus=3, faults=faults, patches=patches, **OPTIONS)


def sizes(job):
    return [len(plan["degrees"]) for plan in job.entries("plan")]


def check_same_training(job, stock):
    assert job.run.summary["outcome"] == "completed", job.run.output
    reference = stock(*FLAGS, ranks=3, **OPTIONS)
    assert [line["loss"] for line in job.run.steps] == pytest.approx(reference.losses, abs=1e-5)
    assert not job.entries("in_place_failed") and not job.run.left_over


def test_nobody_waits_for_a_killed_ranks_successor(stock, tmp_path):
    check_same_training(job := run(tmp_path), stock)
    assert sizes(job) == [3, 2, 3]
    _, drop, rejoin = job.entries("plan")
    assert "so the job trains on" in drop["reason"]
    assert (rejoin["lost_steps"], rejoin["redone"]) == (0, False)
    kept = [(it["kept_ranks"], it["warm_spares"]) for it in job.entries("ranks_kept")]
    assert kept == [(2, 0), (2, 1)]


@pytest.mark.chaos
@pytest.mark.parametrize("replica", [0, 2], ids=["a survivor", "the successor"])
def test_a_rank_is_killed_during_the_rejoin(stock, tmp_path, replica):
    faults = KILL, kill(7, "reshard", replica, heal_at_step=0)
    job = run(tmp_path, faults=faults, patches=[partial(wait_for_growth, 11)])
    check_same_training(job, stock)
    assert sizes(job) == [3, 2, 3, 2, 3]
    assert job.entries("ranks_kept")[-1]["warm_spares"] == 1


@pytest.mark.chaos
def test_a_rank_is_killed_while_another_ones_successor_warms_up(stock, tmp_path):
    job = run(tmp_path, faults=[KILL, kill(6, "forward", 0, heal_at_step=0)])
    check_same_training(job, stock)
    assert sizes(job) == [3, 2, 1, 3]
    assert job.entries("ranks_kept")[-1]["warm_spares"] == 2


@pytest.mark.chaos
def test_a_deterministic_job_waits_and_keeps_its_bits(stock, tmp_path):
    job = run(tmp_path, "--deterministic-mode")
    assert sizes(job) == [3, 3]
    check_same_bits(job, stock(*FLAGS, "--deterministic-mode", ranks=3, **OPTIONS))

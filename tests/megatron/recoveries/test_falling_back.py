"""New processes take over where a recovery in place fails, and no GPU is blamed for that."""

import os
import re
import threading

import pytest
import torch

from tests.gpu.stock_megatron.jobs import SMALL, TUNED
from tests.megatron.support.jobs import check_in_place, kill, run_job

STUCK, RUINED = 0, 2
"""GPUs. The worker of the first also serves the TCPStore."""


def is_on(gpu):
    return os.environ["LOCAL_RANK"] == str(gpu)


def ruin_context():
    """Index out of bounds, as a kernel may behind an aborted collective. The error is sticky."""
    from everstep.trainer.tools.emulator.library import Hold

    table, index = torch.ones(3, device="cuda"), torch.full((1,), 7, device="cuda")
    hold = Hold(torch.cuda.current_stream(), "a collective")
    table.index_select(0, index)
    hold.release()


def spoil_leaving():
    """A patch: one rank's aborts never return, and another's leave its CUDA context ruined."""
    from everstep.elastic.worker.restarts import Restarts
    from everstep.trainer.features.in_place.communicators import keeper
    from everstep.trainer.features.in_place.communicators.aborts import Aborts

    create, start, settle = Restarts.__init__, Aborts.start, keeper.settle

    def with_less_patience(restarts, member, *args, **kwargs):
        create(restarts, member, *args, **kwargs)
        if member.device.index == STUCK:
            restarts._health = restarts._health.model_copy(update={"quiesce_timeout_seconds": 6.0})

    def stuck_abort():
        threading.Event().wait()

    def starting(aborts, owner, abort, what):
        start(aborts, owner, stuck_abort if is_on(STUCK) else abort, what)

    def settling():
        if is_on(RUINED):
            ruin_context()
        settle()

    Restarts.__init__, Aborts.start, keeper.settle = with_less_patience, starting, settling


@pytest.mark.parametrize(
    "level", ["debug", pytest.param("", marks=pytest.mark.chaos, id="default")]
)
def test_ranks_with_a_stuck_abort_or_a_sticky_cuda_error_are_replaced_alone(
    stock, tmp_path, monkeypatch, level
):
    monkeypatch.setenv("EVERSTEP_LOG", level)
    faults = [kill(3, "backward", replica=3, heal_at_step=0)]
    job = run_job(
        tmp_path,
        SMALL,
        TUNED,
        gpus=4,
        faults=faults,
        patches=[spoil_leaving],
        transformer_engine=True,
    )

    check_in_place(job, stock(SMALL, TUNED, ranks=4, transformer_engine=True), kept=[1])
    stuck, ruined, *_ = job.entries("ranks_kept")[0]["reasons"]
    assert "node0/0" in stuck and "did not leave its step and abort within" in stuck
    assert "node0/2" in ruined and "device-side assert" in ruined
    assert [failure["device"] for failure in job.entries("failure")] == ["node0/3"]

    logs = tmp_path / "run" / "logs"
    stacks = (logs / "node0-0.1.log").read_text()
    threads = re.findall(r"Thread (0x\w+).*\n(?:  File .*\n)*?  File .* in stuck_abort", stacks)
    assert threads
    assert "Stacks of" not in (logs / "node0-1.1.log").read_text()
    if level:
        check_debug_log(logs, threads)
    else:
        assert not [*logs.glob("*debug*")]


def check_debug_log(logs, stuck_threads):
    text = (logs / "everstep-debug-node0.log").read_text()
    begun = re.findall(r"node0/0#1 rank .* begin: abort of (.*) \(thread (\w+)\)", text)
    assert {thread for _, thread in begun} == {*stuck_threads}
    assert any(re.match(r"communicator DATA_PARALLEL\w* of 4 .*node0/3#1", it) for it, _ in begun)
    assert not re.search(r"node0/0#1 rank .* end after .* abort of", text)
    assert re.search(r"node0/1#1 rank .* end after .* abort of", text)
    for words in "KillRank(may_hang=True)", "WorkerEnded", "hooks installed", "snapshot of step":
        assert words in text
    assert "Quiesce(generation=2" in (logs / "everstep-debug-controller.log").read_text()


def spoil_second_runs():
    """A patch: a kept process ruins its context in the first attempt, and hangs in the second."""
    from everstep.elastic.worker.restarts import Restarts
    from everstep.trainer.rank.steps import StepCoordinator

    built, begin_phase, runs = StepCoordinator.model_built, Restarts._begin_phase, []

    def building(steps, state):
        runs.append(steps._assignment.plan.generation)
        if runs == [1, 2]:
            ruin_context()
        elif len(runs) > 1:
            threading.Event().wait()
        built(steps, state)

    def with_less_patience(restarts, plan, now):
        skipped = plan.megatron.stage_seconds - 8 if plan.generation > 2 else 0
        begin_phase(restarts, plan, now - skipped)

    StepCoordinator.model_built, Restarts._begin_phase = building, with_less_patience


@pytest.mark.chaos
def test_after_two_failed_attempts_the_job_uses_new_processes(stock, tmp_path):
    flags = SMALL, TUNED, "--train-iters 13"
    faults = [kill(step, "backward", replica=1, heal_at_step=0) for step in (3, 7, 11)]
    settings = ["parallel.min_replicas=2"]
    job = run_job(
        tmp_path,
        *flags,
        faults=faults,
        settings=settings,
        patches=[spoil_second_runs],
        transformer_engine=True,
    )

    check_in_place(job, stock(*flags, ranks=2, transformer_engine=True), kept=[1, 0, 1, 0, 0])
    crash, hang = job.entries("in_place_failed")
    assert "device-side assert" in crash["reason"] and "start was stuck" in hang["reason"]
    assert (crash["recoveries"], hang["recoveries"]) == (1, 4)
    assert [failure["device"] for failure in job.entries("failure")] == ["node0/1"] * 3
    assert not job.entries("attempt_failed") + job.entries("taken_back")

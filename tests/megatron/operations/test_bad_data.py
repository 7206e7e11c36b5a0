"""A job gets past garbage in its text, and ends on the bits of stock Megatron with the same skips.

With a checkout of Megatron-LM first on PYTHONPATH, the jobs run its pretrain_gpt.py.
Otherwise, a similar script runs on the installed Megatron.
"""

import os
import signal
from pathlib import Path

import pytest

from tests.megatron.support.bad_data import (
    GARBAGE,
    ROLLBACK,
    SCRIPT,
    skipped,
    train,
    with_printed_flags,
    write_text,
)
from tests.megatron.support.jobs import check_same_bits

NAN_ON_GARBAGE = f"""
import runpy
import torch
from megatron.core.models.gpt import GPTModel

def forward(model, tokens, *given, plain=GPTModel.forward, **named):
    return plain(model, tokens, *given, **named) * torch.where(tokens.max() > 127, torch.nan, 1)

GPTModel.forward = forward
runpy.run_path("{SCRIPT}", run_name="__main__")
"""


def test_a_spike_is_rolled_back_from_host_memory(tmp_path):
    write_text(tmp_path, GARBAGE)
    job = train(tmp_path, gpus=1, settings=ROLLBACK)

    check_same_bits(job, with_printed_flags(job, ranks=1))
    [(first, last)] = skipped(job)
    assert 20 < first <= GARBAGE[0] and last == GARBAGE[-1]
    assert job.entries("plan")[-1]["state_source"] == "peers"


def fill_host_memory():
    """A patch: rank 1 finds no memory for older snapshots."""
    from everstep.elastic.snapshots import host_memory

    host_memory.shortage = lambda _: "It is full." if os.environ.get("RANK") == "1" else None


def kill_during_rollback():
    """A patch: rank 0 is killed as it loads the state, and then rank 1 between two skips."""
    from everstep.trainer.rank.start import Start
    from everstep.trainer.rank.steps import StepCoordinator

    def kill_once(steps, rank):
        assignment, mark = steps._assignment, Path(f"killed-{rank}")
        if assignment.rank == rank and assignment.plan.left_out and not mark.exists():
            mark.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def load(steps, state, plain=Start._begin_loading):
        kill_once(steps, 0)
        plain(steps, state)

    def skip(steps, step, plain=StepCoordinator.step_skipped):
        if step == GARBAGE[1]:
            kill_once(steps, 1)
        plain(steps, step)

    Start._begin_loading, StepCoordinator.step_skipped = load, skip


@pytest.mark.chaos
@pytest.mark.parametrize("source", ["peers", "checkpoint"])
def test_a_rollback_survives_kills_while_it_loads_and_skips(tmp_path, source):
    write_text(tmp_path, GARBAGE)
    patches = [kill_during_rollback, *[fill_host_memory] * (source != "peers")]
    settings = *ROLLBACK, "parallel.min_replicas=2"
    job = train(tmp_path, gpus=1, nodes=3, spares=1, settings=settings, patches=patches)

    check_same_bits(job, with_printed_flags(job, ranks=2))
    [(first, last)] = skipped(job)
    assert (first == 20) == (source == "checkpoint") and last == GARBAGE[-1]
    assert job.entries("plan")[-1]["state_source"] == source
    assert len(job.entries("failure")) == 2


@pytest.mark.chaos
def test_a_batch_that_gives_a_nan_is_skipped(tmp_path):
    write_text(tmp_path, range(3, 4))
    (script := tmp_path / "code/pretrain_nan.py").parent.mkdir()
    script.write_text(NAN_ON_GARBAGE)
    settings = ["rerun.on_correct_result=skip_batch"]
    job = train(tmp_path, "--train-iters 7", script=script, spares=1, settings=settings)

    check_same_bits(job, with_printed_flags(job, "--train-iters 7", ranks=1))
    assert skipped(job) == [(3, 3)]
    assert not job.entries("failure")


def fail_while_skipping():
    """A patch: the script keeps failing after the rollback, which ends the job."""
    from everstep.trainer.rank.steps import StepCoordinator

    def skip(steps, step):
        raise ValueError("the data cannot be read")

    StepCoordinator.step_skipped = skip


@pytest.mark.chaos
def test_skips_survive_a_resume_on_another_number_of_gpus(tmp_path):
    write_text(tmp_path, GARBAGE)
    exact = "--hidden-dropout 0 --attention-dropout 0"
    patches = [fail_while_skipping]
    first = train(tmp_path, exact, gpus=1, settings=ROLLBACK, patches=patches)
    assert first.run.summary["outcome"] != "completed" and skipped(first), first.run.output

    job = train(tmp_path, exact, gpus=2)
    assert job.run.summary["outcome"] == "completed", job.run.output
    stock = with_printed_flags(job, exact, ranks=1)
    assert not {step + 1 for step in GARBAGE} & {*stock.steps}
    assert [line["step"] + 1 for line in job.run.steps] == list(stock.steps)
    assert [line["loss"] for line in job.run.steps] == pytest.approx(stock.losses, abs=2e-3)

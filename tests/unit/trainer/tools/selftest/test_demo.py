"""`everstep demo` says what it shows, and fails unless everstep has matched torchrun."""

import math
from contextlib import nullcontext

import pytest
from typer.testing import CliRunner

from everstep.elastic.run_files.run_dir import held
from everstep.trainer.cli.main import app
from everstep.trainer.config import versions
from everstep.trainer.launch.starting.prepare import RunRefused
from everstep.trainer.tools.selftest import requirements
from everstep.trainer.tools.selftest.demo import command, jobs
from everstep.trainer.tools.selftest.demo.comparison import (
    Event,
    EverstepRun,
    compare,
    printed_losses,
)
from everstep.trainer.tools.selftest.demo.machine import Machine

TORCHRUN = {iteration: 5 - iteration / 7 for iteration in range(1, 9)}
FULL, REDUCED, DROPPED = [[2], [2]], [[2], [1]], [[2]]


def run(errors=(), layouts=(FULL, FULL, REDUCED, FULL), faults=(1, 2), **summary):
    """Each layout lasts two iterations. `errors` are added to the losses, by iteration."""
    steps = [
        {
            "step": step,
            "generation": step // 2 + 1,
            "degrees": layouts[step // 2],
            "loss": TORCHRUN[step + 1] + dict(errors).get(step + 1, 0),
        }
        for step in range(8)
    ]
    journal = [{"event": "failure", "fault": each, "generation": each} for each in faults]
    return EverstepRun({"lost_steps": 0} | summary, journal, steps)


@pytest.fixture
def demo(monkeypatch):
    """Run the command on an imagined machine. Jobs are left out, as `make demo` runs them."""

    def invoke(machine=(0, True, True), megatron="0.21.0", triton=True, errors=()):
        monkeypatch.setattr(Machine, "here", lambda: Machine(*machine))
        for module in versions, requirements:
            monkeypatch.setattr(module, "installed_version", lambda _: megatron)
        monkeypatch.setattr(requirements, "find_spec", lambda _: triton)
        monkeypatch.setattr(command, "emulated_gpus", nullcontext)
        comparison = compare(TORCHRUN, TORCHRUN, run(errors))
        monkeypatch.setattr(jobs, "run_and_compare", lambda _: comparison)
        return CliRunner().invoke(app, ["demo"])

    return invoke


@pytest.mark.parametrize(
    ("machine", "said"),
    [
        ((8, False, False), "4 of this machine's 8 GPUs"),
        ((1, False, False), "4 ranks share this machine's one GPU"),
        ((0, True, True), "4 emulated GPUs"),
    ],
)
def test_megatron_runs_on_real_gpus_or_else_on_emulated_ones(demo, machine, said):
    assert said in demo(machine=machine).output


@pytest.mark.parametrize(
    ("lack", "said"),
    [
        ({"machine": (0, True, False)}, "Install g++"),
        ({"machine": (0, False, True)}, "CPU build of torch"),
        ({"megatron": "0.16.1"}, "0.21 or newer (found: 0.16.1)"),
        ({"triton": None}, "pip install triton"),
    ],
)
def test_the_demo_is_refused_with_what_the_machine_lacks(demo, lack, said):
    refused = demo(**lack)
    assert refused.exit_code == 2 and said in refused.output


def test_files_of_a_running_job_are_not_replaced(tmp_path):
    with held(tmp_path / "demo"):
        (journal := tmp_path / "demo/journal.jsonl").touch()
        with pytest.raises(RunRefused, match="another --runs"):
            jobs.run_and_compare(tmp_path)
    assert journal.exists()


def test_rounding_is_a_problem_in_the_job_without_failures():
    rounded = TORCHRUN | {8: TORCHRUN[8] + 2e-7}
    assert "Without failures" in compare(TORCHRUN, rounded, run()).problems[0]


def test_losses_are_read_from_interleaved_and_unfinished_output():
    log = "[Rank 0] iteration 1 | exact loss: 4.32398796081543 |5 MB\niteration 2 | exact loss: 3.9"
    assert printed_losses(log) == {1: 4.32398796081543}


def test_rounding_is_accepted_once_a_gpu_is_lost():
    comparison = compare(TORCHRUN, TORCHRUN, run({5: 2e-7, 8: -2e-7}))
    assert not comparison.problems
    events = [each.event for each in comparison.stretches]
    assert events == [Event.START, Event.KILL, Event.LOSS, Event.RETURN]


@pytest.mark.parametrize(
    ("planted", "said"),
    [
        (run({1: 2e-7}), "iterations 1 to 2"),
        (run({3: 2e-7}), "iterations 3 to 4"),
        (run({5: -1e-3}), "iterations 5 to 6"),
        (run({8: math.nan}), "iterations 7 to 8"),
        (run(faults=[2]), "No killed rank"),
        (run(layouts=[FULL, FULL, DROPPED, FULL]), "reduced TP"),
        (run(layouts=[FULL, FULL, REDUCED, REDUCED]), "No lost GPU returned"),
        (run(lost_steps=1), "rolled back 1"),
    ],
)
def test_wrong_loss_or_missing_recovery_is_a_problem(planted, said):
    assert said in compare(TORCHRUN, TORCHRUN, planted).problems[0]


@pytest.mark.parametrize("torchrun", [{}, TORCHRUN | {9: 1.0}])
def test_iteration_that_one_job_lacks_is_a_problem(torchrun):
    assert "ran iterations" in compare(torchrun, torchrun, run()).problems[-1]


@pytest.mark.parametrize(
    ("error", "code", "verdict"), [(2e-7, 0, "equal within 2.0e-07"), (0.5, 1, "DIFFER by 5.0e-01")]
)
def test_table_and_exit_code_follow_the_losses(demo, error, code, verdict):
    ended = demo(errors={5: error})
    assert ended.exit_code == code
    output = ended.output
    assert verdict in output and output.count("equal bit for bit") == 3
    assert ("matched torchrun" in output) == (code == 0)

"""`make demo` chooses the right GPUs, and fails unless everstep has matched torchrun."""

import math

import pytest

from benchmarks.demo import __main__ as demo
from benchmarks.demo.comparison import Event, compare, printed_losses
from benchmarks.demo.machine import Gpus, Machine, choose
from benchmarks.lib.common import EverstepRun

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
    return EverstepRun({"loop": "megatron", "lost_steps": 0} | summary, journal, steps)


@pytest.mark.parametrize(
    ("gpus", "has_cpu_torch", "has_compiler", "expected", "said"),
    [
        (4, False, False, Gpus.REAL, "this machine's 4 GPUs"),
        (8, False, True, Gpus.REAL, "4 of this machine's 8 GPUs"),
        (0, True, True, Gpus.EMULATED, "4 emulated GPUs"),
        (0, True, False, Gpus.NONE, "install g++"),
        (1, False, False, Gpus.NONE, "install g++"),
        (3, False, True, Gpus.NONE, "CPU build of torch"),
    ],
)
def test_choice_of_gpus_is_explained(gpus, has_cpu_torch, has_compiler, expected, said):
    machine = Machine(gpus, has_cpu_torch, has_compiler)
    chosen, explanation = choose(machine)
    assert chosen is expected and said in explanation
    assert machine.needs_cpu_torch == (said == "CPU build of torch")


def test_losses_are_read_from_interleaved_and_unfinished_output():
    log = "[Rank 0] iteration 1 | exact loss: 4.32398796081543 |5 MB\niteration 2 | exact loss: 3.9"
    assert printed_losses(log) == {1: 4.32398796081543}


def test_rounding_is_accepted_once_a_gpu_is_lost():
    comparison = compare(TORCHRUN, run({5: 2e-7, 8: -2e-7}))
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
        (run(loop=None), "Megatron's loop"),
    ],
)
def test_wrong_loss_or_missing_recovery_is_a_problem(planted, said):
    assert said in compare(TORCHRUN, planted).problems[0]


@pytest.mark.parametrize("torchrun", [{}, TORCHRUN | {9: 1.0}])
def test_iteration_that_one_job_lacks_is_a_problem(torchrun):
    assert "ran iterations" in compare(torchrun, run()).problems[-1]


@pytest.mark.parametrize(
    ("error", "code", "verdict"), [(2e-7, 0, "equal within 2.0e-07"), (0.5, 1, "DIFFER by 5.0e-01")]
)
def test_table_and_exit_code_follow_the_losses(monkeypatch, capsys, error, code, verdict):
    monkeypatch.setattr("sys.argv", ["demo"])
    monkeypatch.setattr(Machine, "here", lambda: Machine(0, True, True))
    monkeypatch.setattr(demo.jobs, "run_both", lambda *_, **__: (TORCHRUN, run({5: error})))
    assert demo.main() == code
    output = capsys.readouterr().out
    assert verdict in output and output.count("equal bit for bit") == 3
    assert ("matched torchrun" in output) == (code == 0)

"""Jobs on emulated GPUs survive several kills in a row, and a worker that hangs."""

import pytest

from tests.emulator.environment import emulated_gpus
from tests.own_loop.cuda.jobs import ON_GPUS, kill, run_on_one_cpu
from tests.own_loop.jobs.checks import check_like_calm
from tests.own_loop.jobs.test_kills import PHASES
from tests.support.launcher import pause, run_job, shape

pytestmark = pytest.mark.chaos

JOB = (*ON_GPUS, *shape(tensor=4, replicas=2), "train.seq_length=16")


def test_a_kill_in_each_phase_changes_nothing(tmp_path):
    places = zip(PHASES, ((1, 2), (0, 0), (1, 0), (0, 3), (1, 1)), strict=True)
    faults = [
        kill(phase, *place) | {"at_step": 1 + 2 * turn, "heal_at_step": 2 + 2 * turn}
        for turn, (phase, place) in enumerate(places)
    ]
    settings = (*JOB, "train.steps=12")
    with emulated_gpus(8):
        run = run_job(tmp_path / "gpus", faults, settings)
    check_like_calm(run, run_on_one_cpu(tmp_path / "cpu", settings), 1e-9, failures=len(faults))
    assert tuple(failure["phase"] for failure in run.summary["failures"]) == PHASES


def test_a_worker_that_hangs_is_the_only_one_to_be_killed(tmp_path):
    hang = pause(12, 1000.0) | {"phase": "forward"}
    settings = (*JOB, "train.steps=15", "health.progress_floor_seconds=3")
    with emulated_gpus(8):
        run = run_job(tmp_path / "gpus", [hang], settings)
    check_like_calm(run, run_on_one_cpu(tmp_path / "cpu", settings), 1e-9, failures=1)
    assert [failure["device"] for failure in run.summary["failures"]] == ["node0/0"]

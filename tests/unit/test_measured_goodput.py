"""How the goodput benchmark counts progress, and what it tells the simulator."""

import pytest

from benchmarks.measured_goodput.batch_scripts import EVERSTEP, FT_LAUNCHER, TORCHRUN
from benchmarks.measured_goodput.records import Pass, Record
from benchmarks.measured_goodput.replay import measured_costs, simulated_loss
from benchmarks.measured_goodput.schedules import SLOW_REPAIR, Schedule

STEP = 4
SCHEDULE = Schedule("test", seconds=480, kill_at=15, lose_at=165)


def training(start, end, iteration, pid, ranks=3):
    """Rank 0's share of six microbatches per iteration, which take two seconds each."""
    return [
        Pass(at, iteration + count * ranks // 6, 0, ranks, pid)
        for count, at in enumerate(range(start, end, 2))
    ]


def test_repeated_iterations_count_once():
    run = Record(SCHEDULE, training(0, 40, 1, pid=1) + training(60, 100, 6, pid=2), {})
    assert run.lost_seconds(0, 38, STEP) == 0
    assert run.lost_seconds(0, 100, STEP) == 40


def test_iterations_on_fewer_nodes_count_at_their_speed():
    run = Record(SCHEDULE, training(0, 60, 1, pid=1, ranks=2), {})
    assert run.lost_seconds(0, 60, STEP) == 20


def test_first_start_and_time_limit_count_as_lost():
    passes = training(30, 70, 1, pid=1) + training(110, 150, 11, pid=2)
    passes += training(160, 200, 21, pid=3) + training(250, 290, 26, pid=4)
    run = Record(Schedule("test", seconds=290, kill_at=150, lose_at=200), passes, {})
    assert run.losses(STEP) == (30, 40, 10, 70)


def test_costs_tell_a_recovery_from_the_requeue_that_follows_it():
    passes = training(0, 15, 1, pid=1) + training(35, 165, 4, pid=2)
    passes += training(170, 230, 30, pid=2, ranks=2) + training(430, 480, 40, pid=3)
    costs, replacement = measured_costs(EVERSTEP, Record(SCHEDULE, passes, {"n3": 350}), STEP)
    expected = {"in_place": 5, "requeue": 120, "restart": 80, "rank_restart": 20}
    assert {name: costs[name] for name in expected} == expected
    assert replacement == 65


@pytest.mark.parametrize(("launcher", "lost"), [(EVERSTEP, 1 / 3), (TORCHRUN, 1), (FT_LAUNCHER, 1)])
def test_replay_without_costs_loses_only_the_time_of_the_repair(launcher, lost):
    seconds = simulated_loss(launcher, SLOW_REPAIR, {"step": 0.001}, 0)
    assert seconds == pytest.approx(lost * SLOW_REPAIR.repair_seconds, abs=3)

"""How the goodput benchmark counts progress, and what it tells the simulator."""

import msgspec
import pytest

from benchmarks.measured_goodput.__main__ import RECORD, main, runs_of
from benchmarks.measured_goodput.batch_scripts import EVERSTEP, FT_LAUNCHER, TORCHRUN
from benchmarks.measured_goodput.records import Pass, Record, has_recovered, median_losses
from benchmarks.measured_goodput.replay import measured_costs, simulated_loss
from benchmarks.measured_goodput.schedules import IDLE_REPLACEMENT

STEP = 4


def training(start, end, iteration, pid, ranks=3):
    """Rank 0's share of six microbatches per iteration, which take two seconds each."""
    return [
        Pass(at, iteration + count * ranks // 6, 0, ranks, pid)
        for count, at in enumerate(range(start, end, 2))
    ]


def record(passes, allocated_at=0, killed_at=None, lost_at=0):
    times = killed_at, lost_at, passes[-1].at + 2
    return Record(IDLE_REPLACEMENT, passes, {"n3": allocated_at}, *times)


def test_repeated_iterations_count_once():
    run = record(training(0, 40, 1, pid=1) + training(60, 100, 6, pid=2))
    assert run.lost_seconds(0, 38, STEP) == 0
    assert run.lost_seconds(0, 100, STEP) == 40


def test_iterations_on_fewer_nodes_count_at_their_speed():
    assert record(training(0, 60, 1, pid=1, ranks=2)).lost_seconds(0, 60, STEP) == 20


def test_first_start_and_time_limit_count_as_lost():
    passes = training(30, 70, 1, pid=1) + training(110, 150, 11, pid=2)
    passes += training(160, 200, 21, pid=3) + training(250, 290, 26, pid=4)
    assert record(passes, killed_at=150, lost_at=200).losses(STEP) == (30, 40, 10, 70)


def test_events_that_a_schedule_lacks_cost_nothing():
    passes = training(30, 70, 1, pid=1) + training(110, 150, 11, pid=2)
    assert record(passes, lost_at=70).losses(STEP) == (30, 0, 0, 40)


def test_recovery_needs_a_whole_iteration_at_the_wanted_size():
    passes = training(0, 20, 1, pid=1) + training(30, 40, 5, pid=1, ranks=2)
    assert not has_recovered(passes, since=19, ranks=3)
    assert has_recovered(passes, since=19, ranks=2)
    assert not has_recovered(passes + training(50, 54, 6, pid=2), since=19, ranks=3)
    assert has_recovered(passes + training(50, 56, 6, pid=2), since=19, ranks=3)


def test_slow_first_iteration_is_part_of_a_restart():
    passes = training(0, 40, 1, pid=1) + training(100, 104, 6, pid=2) + training(120, 160, 7, pid=2)
    costs = measured_costs(TORCHRUN, record(passes, allocated_at=70, lost_at=39), STEP)
    assert (costs["detect"], costs["restart"]) == (31, 46)


def test_costs_tell_the_pauses_from_the_new_nodes_warm_up():
    passes = training(1, 165, 1, pid=1) + training(170, 230, 39, pid=1, ranks=2)
    passes += training(245, 285, 49, pid=1)
    costs = measured_costs(EVERSTEP, record(passes, allocated_at=180, lost_at=165), STEP)
    expected = {"in_place": (5 + 15) / 2, "imports": 50 - STEP, "redo": 8}
    assert {name: costs[name] for name in expected} == expected


def test_run_that_ends_on_fewer_nodes_goes_on_losing_their_share():
    before = training(0, 40, 1, pid=1)
    small = record(before + training(70, 100, 11, pid=2, ranks=2), lost_at=40)
    whole = record(before + training(70, 98, 11, pid=2), lost_at=40)
    assert small.losses(STEP, until=190).lost_node == pytest.approx(30 + 120 / 3)
    assert whole.losses(STEP, until=190).lost_node == 30


def test_median_of_an_event_leaves_out_the_runs_without_it():
    passes = training(30, 70, 1, pid=1) + training(110, 150, 11, pid=2)
    passes += training(160, 200, 21, pid=3) + training(250, 290, 26, pid=4)
    runs = [record(passes, killed_at=150, lost_at=200)]
    for back_at in 110, 120:
        passes = training(30, 70, 1, pid=1) + training(back_at, back_at + 40, 11, pid=2)
        runs.append(record(passes, lost_at=70))
    assert median_losses(runs, STEP, until=290) == (30, 40, 10, 50)


@pytest.mark.parametrize(
    ("launcher", "lost"), [(EVERSTEP, 180 / 3), (TORCHRUN, 300 / 3), (FT_LAUNCHER, 180)]
)
def test_replay_without_costs_loses_only_the_missing_node(launcher, lost):
    seconds = simulated_loss(launcher, {"step": 0.001}, repair_seconds=180, watched_seconds=300)
    assert seconds == pytest.approx(lost, abs=3)


def test_finished_runs_are_reported_without_running_again(tmp_path, monkeypatch, capsys):
    passes = training(30, 70, 1, pid=1) + training(75, 99, 11, pid=1, ranks=2)
    passes += training(180, 200, 15, pid=2)
    for run in runs_of(3):
        done = msgspec.structs.replace(record(passes, 120, lost_at=70), schedule=run.schedule)
        (tmp_path / run.name).mkdir()
        (tmp_path / run.name / RECORD).write_bytes(msgspec.json.encode(done))
    monkeypatch.setattr("sys.argv", ["measured_goodput", "--folder", str(tmp_path)])
    main()
    output = capsys.readouterr().out
    assert output.count("38.0%") == 6, output
    assert output.count("costs everstep 1.00 of") == 2
    assert output.count("The simulator forecasts") == 3

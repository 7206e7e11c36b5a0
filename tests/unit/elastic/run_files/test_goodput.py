"""Goodput against values that are computed by hand. Medians are right within half a percent."""

import pytest

from everstep.elastic.run_files.job_stats import JobStats
from everstep.elastic.run_files.run_reader import RunReader
from everstep.elastic.run_files.status import job_status
from tests.unit.elastic.run_files.scripted_run import Run


@pytest.fixture
def goodput(tmp_path):
    """That of summary.json, which status must show too. Status reads steps in batches."""

    def of(run):
        step_metrics = JobStats()
        for batch in RunReader(run.write(tmp_path)).batches():
            step_metrics.add_batch(batch, now=float("inf"))
        summary, status = run.summary(), job_status(step_metrics, run.at)
        assert sum(summary["ledger"].values()) == pytest.approx(run.at - 1000.0, abs=0.01)
        assert status.goodput == pytest.approx(summary["ledger_goodput"], abs=1e-4)
        return pytest.approx(status.goodput, rel=0.006)

    return of


def test_a_job_that_lacks_half_of_its_gpus_for_85_of_100_steps(goodput):
    run = Run().steps(15, 2.0).plan(0.5).steps(85, 4.0)
    assert goodput(run) == 100 * 2 / (10 + 15 * 2 + 1 + 85 * 4)
    summary = run.summary()
    assert summary["ledger"]["degraded"] == pytest.approx(85 * 2, rel=0.01)
    assert summary["goodput"] == summary["steadiness"] == 1.0, "as it was released"


def test_what_is_measured_counts_and_not_what_the_planner_expects(goodput):
    assert goodput(Run().steps(10, 2.0).plan(0.9).steps(90, 4.0)) == 200 / (10 + 20 + 1 + 360)


def test_a_job_that_never_had_all_its_gpus_is_judged_by_its_plans(goodput):
    run = Run(throughput=0.75).steps(30, 4.0).steps(1, 40.0).plan(0.5).steps(69, 6.0)
    assert goodput(run) == 100 * 3 / (10 + 120 + 40 + 1 + 414)


def test_warm_up_is_no_goodput_and_does_not_pass_for_full_speed(goodput):
    run = Run().steps(1, 60.0).steps(1, 20.0).plan(0.5).steps(98, 4.0)
    assert goodput(run) == 100 * 2 / (10 + 80 + 1 + 392)


def test_warm_up_is_no_goodput_in_a_run_of_few_steps(goodput):
    assert goodput(Run().steps(1, 60.0).steps(3, 2.0)) == 4 * 2 / (10 + 60 + 6)


def test_a_scaled_job_is_judged_against_each_of_its_sizes(goodput):
    run = Run().steps(20, 2.0).plan(full_replicas=2).steps(20, 4.0)
    run.plan(0.5, full_replicas=2).steps(20, 8.0).plan(0.75, full_replicas=8).steps(30, 4 / 3)
    assert goodput(run) == (40 + 80 + 80 + 30) / (10 + 40 + 80 + 160 + 40 + 3)


def test_steps_with_more_work_are_not_slow(goodput):
    run = Run().steps(60, 1.0).steps(20, 4.0, samples=400).plan(0.5).steps(20, 8.0, samples=400)
    assert goodput(run) == (60 + 40 * 4) / (10 + 60 + 80 + 1 + 160)


def test_a_smaller_batch_hides_no_missing_gpus(goodput):
    run = (
        Run()
        .steps(20, 4.0, samples=400)
        .plan(0.5)
        .steps(10, 8.0, samples=400)
        .steps(50, 2.0, samples=100)
    )
    assert goodput(run) == (30 * 4 + 50) / (10 + 80 + 1 + 80 + 100)


@pytest.mark.parametrize("event", ["restart", "update_applied"])
def test_new_settings_have_their_own_full_speed(goodput, event):
    run = Run().steps(60, 1.0)
    run.at += 0.001
    run.entry(event, id="first", settings={}).plan(pause=10.0).steps(20, 3.0)
    assert goodput(run) == 120 / 140


def test_a_step_that_defers_samples_counts_for_those_that_it_took(goodput):
    run = Run().steps(20, 2.0).plan(0.9, batch=90, first_sample=2000).steps(50, 2.0, samples=90)
    run.plan(first_sample=6500).steps(10, 2.0, samples=100)
    assert goodput(run) == (30 * 2 + 50 * 1.8) / (10 + 160 + 2)


def test_a_step_that_catches_up_counts_for_more_than_one(goodput):
    run = Run().steps(20, 2.0, samples=100)
    run.plan(0.9, batch=90, deferred_samples=10, caught_up_samples=20)
    for _ in range(10):
        run.steps(2, 2.0, samples=90).steps(1, 3.0, samples=120)
    assert goodput(run) == 50 * 2 / (10 + 110 + 1)


def test_a_repeated_step_counts_in_full_under_a_plan_that_defers_samples(goodput):
    run = Run().steps(20, 2.0, samples=100).plan(0.9, batch=90, deferred_samples=10)
    run.steps(2, 2.5, samples=100).steps(50, 2.0, samples=90)
    assert goodput(run) == (22 * 2 + 50 * 1.8) / (10 + 145 + 1)


@pytest.mark.parametrize("lines_are_gone", [False, True])
def test_steps_that_a_rollback_took_back_do_not_count(goodput, lines_are_gone):
    run = Run().steps(50, 2.0).plan(action="RESTORE").entry("taken_back", generation=2, step=30)
    run.journal[-1]["steps"] = 20
    lost, run.lines = run.lines[30:], run.lines[:30]
    run.steps(70, 2.0)
    if not lines_are_gone:
        run.lines[30:30] = lost
    assert goodput(run) == 100 * 2 / (10 + 100 + 1 + 140)


def test_the_stall_of_a_save_is_subtracted_once(goodput):
    run = Run().steps(10, 2.0).steps(1, 12.0, save_seconds=10.0).steps(9, 2.0)
    run.entry("checkpoint", step=9, generation=1, blocked_seconds=10.0)
    assert goodput(run) == 40 / 60
    assert run.summary()["ledger"]["checkpoint"] == pytest.approx(10.0)


def save(run, seconds):
    run.at += seconds
    step = len(run.lines) - 1
    return run.entry("checkpoint", step=step, generation=run.generation, blocked_seconds=seconds)


@pytest.mark.parametrize("carried", [0.0, 30.0], ids=["from_checkpoint", "from_snapshot"])
def test_a_save_that_completed_just_before_a_failure_is_not_lost_work(goodput, carried):
    run = save(Run().steps(10, 2.0), 30.0)
    run.at += 0.5
    run.fail().plan(redone=True, redone_samples=100)
    run.steps(1, 2.0, save_seconds=carried).steps(9, 2.0)
    assert goodput(run) == 40 / (10 + 40 + 30 + 0.5 + 1)
    seconds = run.summary()["ledger"]
    assert (seconds["checkpoint"], seconds["redo"]) == pytest.approx((30, 0.5), abs=0.01)


def test_an_interrupted_save_is_lost_work_and_its_repetition_is_not(goodput):
    run = Run().steps(10, 2.0)
    run.at += 20.0
    save(run.fail().plan(redone=True, redone_samples=100), 30.0)
    run.steps(1, 2.0, save_seconds=30.0).steps(9, 2.0)
    assert goodput(run) == 40 / (10 + 40 + 20 + 30 + 1)
    seconds = run.summary()["ledger"]
    assert (seconds["checkpoint"], seconds["redo"]) == pytest.approx((30, 20), abs=0.01)

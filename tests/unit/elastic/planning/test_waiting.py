"""The forecast of the time that a job loses by waiting for a cold process, or by training on."""

import math

import pytest

from everstep.elastic.planning.waiting import Timings, time_lost

MEASURED = Timings(start=180, pause=20, warm_up=120, rejoin=30)
NEVER = math.inf


def test_training_on_costs_two_pauses_and_the_slower_iterations_between_them():
    lost = time_lost(MEASURED, 0.75, NEVER, NEVER)
    assert (lost.waiting, lost.training_on, lost.trains_on) == (150, 20 + 25 + 30, True)


def test_a_job_that_has_only_measured_its_start_assumes_the_rest():
    lost = time_lost(Timings(start=200), 0.75, NEVER, NEVER)
    assert (lost.waiting, lost.training_on) == (200, 40 + 30 + 40)


@pytest.mark.parametrize(
    "timings", [Timings(start=20), Timings(start=29, pause=2), Timings(start=180, pause=100)]
)
def test_a_job_with_a_quick_start_or_long_pauses_waits(timings):
    assert not time_lost(timings, 0.5, NEVER, NEVER).trains_on


def test_a_job_waits_if_it_would_end_on_fewer_replicas():
    lost = time_lost(MEASURED, 0.75, 60, NEVER)
    assert (lost.training_on, lost.trains_on) == (20 + 20, False)
    assert "about to end" in str(lost)


def test_a_warm_up_that_fails_only_postpones_the_wait():
    lost = time_lost(MEASURED, 0.75, NEVER, NEVER, can_warm_up=False)
    assert lost.training_on > lost.waiting


def test_a_huge_job_saves_the_second_pause_because_its_next_failure_is_near():
    lost = time_lost(Timings(start=180, pause=100), 0.999, NEVER, 2000)
    assert lost.trains_on and lost.training_on == pytest.approx(102)

"""The interval of saves: from the cost of one and the rate of failures, as they are measured."""

from __future__ import annotations

import math

import pytest
from builders import member_on, step_done

from everstep.elastic.controller.save_interval import (
    DEVICE_SECONDS,
    FIRST_SECONDS,
    LONGEST_SECONDS,
    SHORTEST_SECONDS,
    SaveInterval,
)


def steps(interval: SaveInterval, numbers: range, seconds: float) -> None:
    """Two workers report steps that took so long."""
    for number in numbers:
        for index in range(2):
            report = step_done(1, member_on(0, index), number, 10.0, started_at=10.0 - seconds)
            interval.record_step(report)


def test_the_first_save_comes_early_as_it_measures_the_cost() -> None:
    interval = SaveInterval(8, 0.0)
    assert interval.seconds(0.0) == FIRST_SECONDS
    interval.record_save(0, stall_seconds=0.5)
    assert interval.seconds(0.0) > FIRST_SECONDS


def test_the_interval_is_that_of_young() -> None:
    interval = SaveInterval(20_000, 0.0)
    interval.record_save(0, stall_seconds=2.0)
    # One failure in the run, and none in the time that is added.
    interval.record_failure()
    between = (3600.0 + DEVICE_SECONDS / 20_000) / 2
    assert interval.seconds(3600.0) == pytest.approx(math.sqrt(2 * 2.0 * between))


def test_steps_beside_a_save_add_to_its_cost_by_what_they_take_longer() -> None:
    interval = SaveInterval(20_000, 0.0)
    steps(interval, range(10), 1.0)
    steps(interval, range(10, 14), 1.5)
    interval.record_save(9, stall_seconds=0.0)
    between = DEVICE_SECONDS / 20_000
    assert interval.seconds(0.0) == pytest.approx(math.sqrt(2 * 2.0 * between))


def test_a_slow_step_without_a_save_beside_it_costs_nothing() -> None:
    interval = SaveInterval(20_000, 0.0)
    steps(interval, range(9), 1.0)
    steps(interval, range(9, 10), 30.0)
    steps(interval, range(10, 12), 1.0)
    interval.record_save(9, stall_seconds=0.1)
    between = DEVICE_SECONDS / 20_000
    assert interval.seconds(0.0) == pytest.approx(math.sqrt(2 * 0.1 * between))


def test_the_interval_has_bounds() -> None:
    calm, stormy = SaveInterval(1, 0.0), SaveInterval(10_000_000, 0.0)
    for interval in (calm, stormy):
        interval.record_save(0, stall_seconds=0.5)
    for _ in range(100):
        stormy.record_failure()
    assert calm.seconds(0.0) == LONGEST_SECONDS
    assert stormy.seconds(0.0) == SHORTEST_SECONDS


def test_only_a_material_change_is_explained() -> None:
    interval = SaveInterval(20_000, 0.0)
    assert interval.explain(0.0) == (
        FIRST_SECONDS,
        "the cost of a save is unknown until the first save",
    )
    assert interval.explain(1.0) is None
    interval.record_save(0, stall_seconds=2.0)
    explained = interval.explain(1.0)
    assert explained is not None and "a save stops training for 2 s" in explained[1]
    interval.record_save(5, stall_seconds=2.1)
    assert interval.explain(2.0) is None


def test_failures_before_another_controller_began_count() -> None:
    interval = SaveInterval(20_000, 7200.0)
    interval.record_save(0, stall_seconds=2.0)
    before = interval.seconds(7200.0)
    interval.take_over([0.0, 100.0, 200.0])
    between = (7200.0 + DEVICE_SECONDS / 20_000) / 4
    after = interval.seconds(7200.0)
    assert after == pytest.approx(math.sqrt(2 * 2.0 * between)) and after < before

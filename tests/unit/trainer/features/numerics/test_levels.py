"""Each reading of a rank is compared with its own recent median."""

from math import inf, nan

import pytest

from everstep.trainer.features.numerics.judging.levels import INTERVAL, WINDOW, Levels


def levels_after(*steps):
    levels = Levels()
    for readings in steps:
        levels.add(readings)
    return levels


def test_a_small_bucket_rises_against_its_own_median():
    assert levels_after(*[(10, 0.5)] * INTERVAL).rise_of((11, 3)) == 6


@pytest.mark.parametrize("value", [nan, inf])
def test_only_what_is_not_finite_rises_before_the_medians_are_known(value):
    assert (Levels().rise_of((1, 1e9)), Levels().rise_of((1, value))) == (0, inf)


@pytest.mark.parametrize("steps", [1, INTERVAL - 1])
def test_only_a_huge_rise_counts_until_the_medians_are_warm(steps):
    levels = levels_after(*[(1, 2)] * steps)
    assert (levels.rise_of((1, 1999)), levels.rise_of((1, 2000))) == (0, 1000)


def test_spikes_and_nans_leave_the_median_alone():
    assert levels_after(*[(1,), (nan,), (1,), (1e6,)] * INTERVAL).rise_of((7,)) == 7


def test_the_median_follows_a_lasting_change():
    assert levels_after(*[(1,)] * WINDOW, *[(8,)] * WINDOW).rise_of((8,)) == 1


def test_a_bucket_that_is_mostly_unused_never_rises():
    assert levels_after(*[(2, 0)] * INTERVAL).rise_of((2, 5)) == 1


def test_other_buckets_start_a_new_history():
    levels = levels_after(*[(1,)] * INTERVAL, (4, 4))
    assert levels.rise_of((40, 40)) == 0
    for _ in range(INTERVAL):
        levels.add((4, 4))
    assert levels.rise_of((40, 4)) == 10

"""When a spike begins and ends."""

import math

from everstep.elastic.config.numerics import SpikeConfig
from everstep.trainer.numerics.loss_curve import LONGEST_SPIKE, LossCurve

SETTINGS = SpikeConfig(window=32, patience=10)


def extend(curve, loss, steps):
    return [curve.add(step, loss + 0.01 * math.sin(step), 1.0) for step in steps]


def steady_curve():
    extend(curve := LossCurve(SETTINGS), 3.0, range(300))
    return curve


def test_a_jump_outlasts_the_patience_and_is_over_only_when_the_loss_is_back():
    readings = extend(curve := steady_curve(), 9.0, range(300, 600))
    assert (readings[9].in_a_row, readings[9].first) == (10, 300)
    assert (readings[-1].kind, curve.spike_since) == (None, 300)
    extend(curve, 3.0, [600])
    assert curve.spike_since is None


def test_a_new_process_continues_a_long_spike_from_the_points():
    extend(old := steady_curve(), 9.0, range(300, 600))
    new = LossCurve(SETTINGS)
    for point in old.points:
        new.add(*point)
    assert new.spike_since == 300
    assert extend(new, 30.0, [600]) == extend(old, 30.0, [600])


def test_a_loss_that_never_comes_down_becomes_normal():
    extend(curve := steady_curve(), 9.0, range(300, 301 + LONGEST_SPIKE))
    assert curve.spike_since is None and len(curve.points) < 300


def test_an_overflow_neither_is_a_spike_nor_ends_one():
    extend(curve := steady_curve(), 9.0, [300])
    assert curve.add(301, 9.0, math.nan).kind is None
    assert curve.add(302, 9.0, 1.0).in_a_row == 2


def test_a_result_just_below_the_bound_is_borderline():
    usual = steady_curve().add(300, 3.0, 1.0)
    assert not usual.is_borderline
    assert steady_curve().add(300, usual.bounds.loss, 1.0).is_borderline

"""When a spike begins and ends."""

import math

from everstep.elastic.config.numerics import SpikeConfig
from everstep.trainer.features.numerics.judging.loss_curve import LONGEST_SPIKE, LossCurve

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


def test_a_doubled_norm_is_reported_once_and_opens_no_spike():
    curve = steady_curve()
    for step in range(300, 400):
        assert curve.add(step, 3.0, 2.0).begins_spike == (step == 300)
        assert curve.spike_since is None


def test_a_doubled_norm_does_not_keep_a_spike_of_the_loss_open():
    curve = steady_curve()
    curve.add(300, 9.0, 2.0)
    curve.add(301, 3.0, 2.0)
    assert curve.spike_since is None


def test_a_job_that_rolls_back_keeps_a_small_spike_open_for_its_patience():
    curve = LossCurve(SETTINGS, rolls_back=True)
    extend(curve, 3.0, range(300))
    for step in range(300, 320):
        curve.add(step, 3.0, 2.0)
        assert curve.spike_since == (300 if step < 310 else None)


def test_a_fivefold_rise_is_reported_once_even_if_the_detector_allows_it():
    curve = LossCurve(SpikeConfig(window=32, threshold=1e9))
    extend(curve, 3.0, range(300))
    assert [it.begins_spike for it in extend(curve, 20.0, [300, 301])] == [True, False]


def test_an_overflow_neither_is_a_spike_nor_ends_one():
    extend(curve := steady_curve(), 9.0, [300])
    assert curve.add(301, 9.0, math.nan).kind is None
    assert curve.add(302, 9.0, 1.0).in_a_row == 2


def test_huge_norms_keep_the_spike_open_and_do_not_raise_the_level():
    curve = steady_curve()
    assert all(curve.add(step, 3.0, 5e11).rise.grad_norm > 1e11 for step in range(300, 600))
    assert curve.spike_since == 300


def test_a_norm_that_never_comes_down_becomes_the_level():
    curve = steady_curve()
    *_, last = (curve.add(step, 3.0, 1e4) for step in range(300, LONGEST_SPIKE + 1000))
    assert (last.rise.grad_norm, curve.spike_since) == (1, None)


def test_a_loss_around_zero_and_a_missing_norm_have_no_level():
    curve = LossCurve(SpikeConfig(window=32))
    assert not any(any(curve.add(step, step % 3 - 0.9, 0).rise) for step in range(500))

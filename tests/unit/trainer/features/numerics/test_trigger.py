"""Which steps are replayed, and what spiky data then costs."""

import math
from random import Random

import pytest

from everstep.trainer.features.numerics.judging.trigger import STEPS_PER_RUN, Trigger


def replayed(rises, *, is_of_data=True):
    """Return for each of these consecutive steps whether it is replayed."""
    trigger, found = Trigger(), []
    for step, rise in enumerate(rises):
        found.append(trigger.fires(step, rise, has_own_code=False))
        if found[-1]:
            trigger = trigger.after(step, rise, 1, is_of_data=is_of_data)
    return found


@pytest.mark.parametrize(
    ("rise", "expected"),
    [(4.9, [False, False]), (5, [True, False]), (1000, [True, True]), (math.inf, [True, True])],
)
def test_the_scripts_own_code_in_the_model_raises_the_threshold(rise, expected):
    assert [Trigger().fires(20, rise, has_own_code=it) for it in (False, True)] == expected


def test_spiky_data_hides_neither_a_nan_nor_a_far_larger_result():
    assert replayed([2000, 6000, 5e11, math.inf]) == [True, False, True, True]


def test_a_spike_is_replayed_again_once_the_last_is_paid_for():
    found = replayed([6] * (STEPS_PER_RUN + 1))
    assert [step for step, fired in enumerate(found) if fired] == [0, STEPS_PER_RUN]


def test_errors_are_paid_for_like_spikes_but_hide_no_later_nan():
    found = replayed([1e6, 1e6, math.inf, math.inf], is_of_data=False)
    assert found == [True, False, True, True]


def test_an_infinity_that_the_job_survives_is_replayed_once_and_hides_no_spike():
    assert replayed([math.inf, math.inf, 6]) == [True, False, True]


@pytest.mark.parametrize("share_of_spikes", [0.002, 0.3])
def test_spiky_data_costs_a_thousandth_of_a_long_run(share_of_spikes):
    random, steps = Random(1), 200_000
    rises = [
        5 * random.paretovariate(1) * (random.random() < share_of_spikes) for _ in range(steps)
    ]
    assert 50 < sum(replayed(rises)) <= steps / 1000

"""A job's step time and failure rate, as the controller measures them."""

import pytest
from builders import member_on, step_done

from everstep.elastic.controller.state.rates import DEVICE_SECONDS, Rates

PRIOR = DEVICE_SECONDS / 20_000


def test_the_failure_rate_combines_the_jobs_own_with_a_prior():
    rates = Rates(20_000, 0.0)
    assert rates.between_failures(0.0) == pytest.approx(PRIOR)
    rates.record_failure()
    assert rates.between_failures(3600.0) == pytest.approx((3600.0 + PRIOR) / 2)


def test_failures_before_another_controller_began_count():
    rates = Rates(20_000, 7200.0)
    rates.take_over([0.0, 100.0, 200.0])
    assert rates.between_failures(7200.0) == pytest.approx((7200.0 + PRIOR) / 4)


def test_one_slow_step_does_not_change_the_step_time():
    rates = Rates(8, 0.0)
    for step, seconds in enumerate([1.0, 30.0, 1.0]):
        # Each step counts once, however many ranks report it.
        for index in range(8 if seconds > 1 else 1):
            rates.record_step(
                step_done(1, member_on(0, index), step, 50.0, started_at=50 - seconds)
            )
    assert rates.step_seconds == 1.0

"""When a command that was tried without hooks asks for them again."""

import pytest

from everstep.elastic.protocol.journal.job import RestartEntry
from everstep.trainer.worker.hooks_again import (
    Logged,
    have_failed_again,
    is_good_moment,
    last_logged,
)

LINE = (
    " [2027-01-05 10:00:00] iteration {:8}/    5000 | consumed samples:  64 | "
    "elapsed time per iteration (ms): 2000.0 | learning rate: 1.0E-04 |"
)


def test_the_latest_logged_iteration_tells_the_time_left():
    output = [LINE.format(10), LINE.format(20), "saving checkpoint at iteration      20 to x"]
    assert last_logged(output) == Logged(20, 9960.0) and last_logged(output[2:]) is None


@pytest.mark.parametrize(
    ("iteration", "seconds_left", "is_good"),
    [(1010, 9000, True), (1000, 9000, False), (2000, 9000, False), (1010, 200, False)],
    ids=["after the save", "may exit", "saves again", "nearly over"],
)
def test_only_a_restart_just_after_a_save_is_worth_it(iteration, seconds_left, is_good):
    assert is_good_moment(Logged(iteration, seconds_left), 1000, 1000, 100.0) == is_good


@pytest.mark.parametrize(
    ("starts", "is_again"),
    [
        ({0: "", 1: "error", 2: "error"}, False),
        ({0: "error", 30: "", 31: "", 32: "error"}, True),
        ({0: "error", 1: "", 26: "error"}, False),
    ],
)
def test_hooks_that_fail_within_a_day_of_their_return_stay_away(starts, is_again):
    entries = [
        RestartEntry(at=3600.0 * hour, obstacles={"hooks": why}) for hour, why in starts.items()
    ]
    assert have_failed_again(entries) == is_again

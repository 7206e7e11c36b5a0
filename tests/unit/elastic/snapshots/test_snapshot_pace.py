"""The interval between snapshots, with the commit rule and votes that arrive one step late."""

import pytest

from everstep.elastic.snapshots.commits import Commits
from everstep.elastic.snapshots.pace import LONGEST_INTERVAL, Pace


def train(pace, cost, copy_steps=1):
    """Return the steps that got a snapshot, and for each step those that a failure would find."""
    commits, buffers, taken, held, incomplete, is_measured = Commits(), {}, [], [], [], False
    commits.most_slots = pace.slots
    for step in range(400):
        commits.count(incomplete)
        if is_measured:
            pace.adopt(cost)
        incomplete = [it for it in commits.begin_vote() if step < it + copy_steps]
        incomplete += taken[-1:] * pace.delays_commit(step)
        slot = commits.take_slot(step) if pace.is_due(step) else None
        if slot is not None:
            buffers[slot] = step
            taken.append(step)
        is_measured = pace.step_ends(step, slot is not None)
        assert commits.committed is None or commits.committed in buffers.values()
        held.append([it for it in buffers.values() if it >= (commits.committed or 0)])
    assert len(buffers) <= pace.slots
    return taken, held


@pytest.mark.parametrize(
    ("limit", "slots", "interval", "cause"),
    [
        (None, 3, 1, "copying"),
        (0.5, 3, 1, "copying"),
        (None, 2, 2, "memory"),
        (0.03, 3, 7, "overhead"),
        (0.03, 2, 7, "overhead"),
        (1e-320, 3, LONGEST_INTERVAL, "overhead"),
    ],
)
def test_the_interval_follows_memory_and_the_limit(limit, slots, interval, cause):
    taken, held = train(pace := Pace(limit, slots), cost=0.2)
    assert taken[-1] - taken[-2] == pace.interval == interval
    assert (pace.cause, pace.overhead) == (cause, 0.2 / interval)
    assert min(map(len, held[30:])) >= 2, "a recovery needs two snapshots for its check"


def test_a_slow_network_is_named_although_there_is_a_limit():
    train(pace := Pace(0.1), cost=0.2, copy_steps=9)
    assert (pace.interval, pace.cause) == (5, "copying")


def test_the_interval_grows_at_once_and_ignores_a_small_drop_in_the_cost():
    pace, planned = Pace(0.125), []
    for cost in 1, 0.875, 1.125, 0.5, 0:
        pace.adopt(cost)
        planned.append(pace.planned)
    assert planned == [8, 8, 9, 4, 1]

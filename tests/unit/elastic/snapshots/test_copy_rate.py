"""The measured rate of snapshots, and the steps that a lost node costs at that rate."""

import math
from itertools import pairwise

import pytest

from everstep.elastic.snapshots.channel import CopyRate
from everstep.elastic.snapshots.commits import Commits
from everstep.elastic.snapshots.copy_rate import FirstCopies, steps_lost
from everstep.elastic.snapshots.held_shards import SlotId


def test_overlapping_copies_count_their_time_once_and_pauses_not_at_all():
    copies = FirstCopies()
    copies.add(SlotId(1, 7, 0), 99, "old", 0, 1)
    for rank, times in (0, (10, 14)), (1, (11, 12)), (2, (20, 21)), (0, (30, 40)):
        copies.add(SlotId(2, rank, 0), 100, "new", *times)
    assert copies.rate() == CopyRate("new", 300, 5)


@pytest.mark.parametrize(("slots", "every"), [(3, 1), (2, 2), (3, 10)])
@pytest.mark.parametrize("copy_steps", [0.1, 0.9, 1.1, 1.45, 1.9, 2.3, 6.7, 20.1])
def test_the_forecast_bounds_what_the_commit_rules_lose(copy_steps, slots, every):
    commits, arrivals, incomplete = Commits(), {-every: 0.0}, []
    commits.most_slots = slots
    for step in range(500):
        commits.count(incomplete)
        incomplete = [each for each in commits.begin_vote() if arrivals[each] > step]
        if step >= max(arrivals) + every and commits.take_slot(step) is not None:
            arrivals[step] = max(step, *arrivals.values()) + copy_steps
    # Until the first commit, a third snapshot may be waiting.
    worst = max(math.floor(arrivals[new]) - old for old, new in pairwise([*arrivals][4:]))
    assert worst <= steps_lost(copy_steps, 1.0, every) <= (worst + 1 if every == 1 else 2 * worst)

"""The older snapshots that ranks and their agents keep for a rollback."""

import random

import pytest

from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.snapshots.commits import MAX_SLOTS, SLOTS, Commits
from everstep.elastic.snapshots.held_shards import HeldShards, SlotId

EVERY = 5


def train(node, generation, steps, *, every=EVERY, lacks_memory=False, is_late=lambda _: False):
    """Take one rank's snapshots in the order of a real plan, and return the slots that it used."""
    commits, used = Commits(every, steps.start), set()
    for step in steps:
        late = [*filter(is_late, commits.under_way)]
        if (committed := commits.count(late, lacks_memory=lacks_memory)) is not None:
            node.release(SnapshotId(generation, committed), commits.older)
        commits.begin_vote()
        if (slot := commits.take_slot(step)) is not None:
            # This raises if the node still keeps what the slot has.
            node.add(SlotId(generation, 0, slot), step, 1, "state")
            used.add(slot)
    return used


def steps_of(held):
    return [each.snapshot.step for each in held]


@pytest.mark.parametrize("options", [{"every": 0}, {"lacks_memory": True}])
def test_without_the_policy_or_the_memory_a_rank_has_three_slots(options):
    train(node := HeldShards(), 1, range(20))
    node.keep(2, SnapshotId(1, 19))
    assert len(train(node, 2, range(20, 40), **options)) == SLOTS
    assert steps_of(node.fence(3)) == [37, 38, 39]


def test_a_plan_that_is_short_of_memory_frees_all_earlier_snapshots_with_its_first_commit():
    train(node := HeldShards(), 1, range(20))
    node.keep(2, SnapshotId(1, 19))
    (commits := Commits(EVERY, 20)).give_up_earlier_plans()
    node.add(SlotId(2, 0, commits.take_slot(20)), 20, 1, "state")
    commits.begin_vote()
    node.release(SnapshotId(2, commits.count([])), commits.older)
    assert steps_of(node.fence(3)) == [20]


@pytest.mark.parametrize("last", range(20, 20 + EVERY))
def test_giving_up_the_third_buffer_keeps_the_older_snapshots_and_a_free_one(last):
    commits, slots = Commits(EVERY), {}
    for step in range(last + 2):
        commits.count([])
        commits.begin_vote()
        if step <= last:
            slots[step] = commits.take_slot(step)
    commits.count([])
    kept = commits.give_up_third()
    assert len(kept) == MAX_SLOTS - 1 and {slots[it] for it in (last, *commits.older)} < {*kept}
    for step in range(last + 1, last + 4 * EVERY):
        assert commits.take_slot(step, most=2) in kept
        commits.begin_vote()
        commits.count([])


def test_a_snapshot_is_always_old_enough_despite_recoveries_and_a_slow_network():
    rng = random.Random(0)
    train(node := HeldShards(), 1, range(20))
    for generation in range(2, 300):
        oldest, *_, newest = held = node.fence(generation)
        assert newest.snapshot.step - oldest.snapshot.step >= EVERY
        assert len(held) <= MAX_SLOTS + 1
        node.keep(generation, newest.snapshot)
        first = newest.snapshot.step + 1
        steps = range(first, first + rng.randrange(20))
        train(node, generation, steps, is_late=lambda _: rng.random() < 0.3)
    assert oldest.snapshot.step > 2000


@pytest.mark.parametrize(("restore", "left"), [(19, [9, 14, 19]), (9, [9]), (None, [])])
def test_a_plan_drops_the_older_snapshots_that_it_abandons(restore, left):
    train(node := HeldShards(), 1, range(20))
    node.keep(2, restore and SnapshotId(1, restore))
    assert steps_of(node.fence(3)) == left


def test_an_exiting_agent_saves_an_older_snapshot_only_if_the_job_rolls_back_to_it():
    train(node := HeldShards(), 1, range(20))
    assert steps_of(node.freeze()) == [17, 18, 19]
    node.keep(2, SnapshotId(1, 14))
    assert steps_of(node.freeze()) == [14]

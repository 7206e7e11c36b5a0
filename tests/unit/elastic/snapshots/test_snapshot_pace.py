"""The interval between snapshots, with the commit rule and votes that arrive one step late."""

import json
import re
from itertools import accumulate

import pytest

from everstep.elastic.protocol.journal.checkpoints import SnapshotIntervalEntry
from everstep.elastic.snapshots.commits import Commits
from everstep.elastic.snapshots.pace import (
    LONGEST_INTERVAL,
    WINDOW_STEPS,
    Pace,
    commits_at_once,
    snapshot_interval,
)
from everstep.trainer.views.event_text import describe

STEPS = 400


def train(*paces, cost, copy_steps=1, ends=range(STEPS), asks=(), counts=None):
    """Return the steps that got a snapshot, and for each step those that a failure would find.

    Each pace is that of a rank, and `asks` has the pairs (step, rank) in which one gets a request.
    The list `counts` gets the number of buffers that a rank has after each step.
    """
    commits, buffers, taken, held, flags, is_measured = Commits(), {}, [], [], set(), False
    commits.most_slots = paces[0].slots
    for step, now in enumerate(ends):
        committed = commits.count(flags)
        for pace in paces:
            pace.count(flags, step, committed)
        if commits.has_idle_third(paces[0].needed_slots):
            kept = commits.give_up_third()
            buffers = {slot: it for slot, it in buffers.items() if slot in kept}
        flags = {it for it in commits.begin_vote() if step < it + copy_steps}
        step_seconds = paces[0].step_seconds
        for rank, pace in enumerate(paces):
            if is_measured:
                pace.adopt(cost, step_seconds)
            if (step, rank) in asks:
                pace.ask()
            flags.update(pace.ballot(step, now))
        [is_due] = {pace.decide(step, flags if pace.awaits_vote else ()) for pace in paces}
        slot = commits.take_slot(step, paces[0].needed_slots) if is_due else None
        if slot is not None:
            buffers[slot] = step
            taken.append(step)
        [is_measured] = {pace.step_ends(step, slot is not None) for pace in paces}
        assert commits.committed is None or commits.committed in buffers.values()
        held.append([it for it in buffers.values() if it >= (commits.committed or 0)])
        assert len(buffers) <= commits.most_slots
        if counts is not None:
            counts.append(len(buffers))
    return taken, held


@pytest.mark.parametrize(
    ("limit", "slots", "interval", "cause"),
    [
        (None, 3, 1, "copying"),
        (0.5, 3, 1, "copying"),
        (None, 2, 2, "memory"),
        (0.03, 3, 7, "overhead"),
        (0.03, 2, 7, "overhead"),
        ("auto", 3, LONGEST_INTERVAL, "overhead"),
        (1e-320, 3, LONGEST_INTERVAL, "overhead"),
    ],
)
def test_the_interval_follows_memory_and_the_limit(limit, slots, interval, cause):
    taken, held = train(pace := Pace(limit, slots), cost=0.2)
    assert taken[-1] - taken[-2] == pace.interval == interval
    assert (pace.cause, pace.overhead) == (cause, 0.2 / interval)
    for step, found in [*enumerate(held)][30:]:
        # A check needs the result of a step after a snapshot, which is reported one step late.
        assert step - interval - 1 <= min(found) <= step - 2


@pytest.mark.parametrize("copy_steps", [1, 9])
@pytest.mark.parametrize("limit", ["auto", 0.1, 0.03])
def test_the_third_buffer_is_freed_once_snapshots_are_spaced(limit, copy_steps):
    train(Pace(limit), cost=0.2, copy_steps=copy_steps, counts=(counts := []))
    assert counts[WINDOW_STEPS - 1] == 3
    assert set(counts[WINDOW_STEPS + 2 * copy_steps + 1 :]) == {2}


@pytest.mark.parametrize(("limit", "seconds"), [(None, 1.0), ("auto", 500.0)])
def test_the_third_buffer_stays_while_every_step_gets_a_snapshot(limit, seconds):
    ends = [seconds * it for it in range(STEPS)]
    taken, _ = train(Pace(limit), cost=0.2, ends=ends, counts=(counts := []))
    assert taken == [*range(STEPS)] and set(counts[2:]) == {3}


@pytest.mark.parametrize("copy_steps", [1, 3])
def test_requests_in_a_row_bring_the_third_buffer_back_until_they_end(copy_steps):
    asks = [(step, 0) for step in range(50, 80)]
    counts = []
    taken, _ = train(Pace("auto"), cost=0.2, copy_steps=copy_steps, asks=asks, counts=counts)
    assert {*range(50, 80)} <= {*taken} or copy_steps > 1
    assert ({*counts[40:51]}, {*counts[51:80]}, {*counts[90:]}) == ({2}, {3}, {2})


def test_a_single_request_needs_no_third_buffer():
    taken, _ = train(Pace("auto"), cost=0.2, asks=[(50, 0)], counts=(counts := []))
    assert 50 in taken and set(counts[40:]) == {2}


def test_two_buffers_are_a_shortage_only_if_every_step_should_get_a_snapshot():
    pace = Pace("auto", slots=2)
    assert (pace.planned, pace.cause, Pace(None, slots=2).cause) == (2, "overhead", "memory")
    pace.adopt(0.2, 500.0)
    assert (pace.planned, pace.cause) == (2, "memory")


def test_a_slow_network_is_named_although_there_is_a_limit():
    train(pace := Pace(0.1), cost=0.2, copy_steps=9)
    # With two buffers, each copy waits for the commit of the one before it.
    assert (pace.interval, pace.cause) == (10, "copying")


def test_the_interval_grows_at_once_and_ignores_a_small_drop_in_the_cost():
    pace, planned = Pace(0.125), []
    for cost in 1, 0.875, 1.125, 0.5, 0:
        pace.adopt(cost, 1.0)
        planned.append(pace.planned)
    assert planned == [8, 8, 9, 4, 1]


@pytest.mark.parametrize(
    ("cost", "step_seconds", "between_failures", "interval"),
    [
        (0.01, 2.0, 10_000, 10),
        (0.04, 2.0, 10_000, 20),
        (0.01, 2.0, 10, 1),
        (0.01, 2.0, 1e9, 58),
        (0.01, 2.0, 0, 58),
        (0.002, 31.0, 1e9, 1),
        (0.0021, 31.0, 1e9, 17),
        (0.01, 42.0, 170_000, 9),
        (0.5, 500.0, 1e9, 1),
        (0.0004, 9.0, 700_000, 11),
        (0.0, 2.0, 100_000, 10),
        (0.0, 2.0, 0, 58),
        (0.01, 0.01, 1e9, LONGEST_INTERVAL),
    ],
)
def test_auto_is_youngs_interval_within_bounds(cost, step_seconds, between_failures, interval):
    assert snapshot_interval("auto", cost, step_seconds, between_failures) == interval


@pytest.mark.parametrize(
    ("limit", "slots", "cost", "is_wanted"),
    [
        ("auto", 3, 0.0009, True),
        ("auto", 3, 0.0011, False),
        ("auto", 2, 0.0009, False),
        (0.0001, 3, 0.0009, False),
        (None, 3, 0.0009, False),
    ],
)
def test_only_cheap_steps_between_snapshots_get_local_copies(limit, slots, cost, is_wanted):
    train(pace := Pace(limit, slots), cost=cost)
    assert pace.wants_local_copies == is_wanted


def test_local_copies_fill_the_gaps_that_a_slow_network_leaves():
    train(pace := Pace(None), cost=0.0009, copy_steps=9)
    assert pace.wants_local_copies and pace.cause == "copying"


@pytest.mark.parametrize(("slots", "intervals"), [(3, [58, 1, 1, 58]), (2, [58] * 4)])
def test_a_single_node_takes_every_cheap_snapshot_despite_noise(slots, intervals):
    pace, planned = Pace("auto", slots, has_backups=False), []
    for cost in 0.0011, 0.0009, 0.0011, 0.002:
        pace.adopt(cost, 2.0)
        planned.append(pace.planned)
        assert not pace.wants_local_copies
    assert planned == intervals


def test_auto_ignores_noise_but_not_longer_steps():
    pace, planned = Pace("auto"), []
    for step_seconds in 2.0, 2.05, 2.0, 1.0:
        pace.adopt(0.1, step_seconds)
        planned.append(pace.planned)
    assert planned == [58, 56, 56, 100]


@pytest.mark.parametrize(
    ("seconds", "copy_steps", "cost", "at_risk"),
    [
        (1.3, 1, 0.1, 120),
        (7.0, 1, 0.02, 120),
        (7.0, 4, 0.02, 120),
        (30.0, 1, 0.002, 120),
        (7.0, 4, 0.2, 600),
        (30.0, 1, 0.2, 600),
    ],
)
def test_auto_begins_with_every_step_and_then_risks_two_minutes_or_ten(
    seconds, copy_steps, cost, at_risk
):
    taken, held = train(
        Pace("auto"), cost=cost, copy_steps=copy_steps, ends=[seconds * it for it in range(STEPS)]
    )
    assert taken[:WINDOW_STEPS] == [*range(WINDOW_STEPS)] or copy_steps > 1
    # The failure comes at the end of the next step, and the recovery loads the oldest snapshot.
    worst = max(seconds * (step + 1 - min(found)) for step, found in enumerate(held))
    assert at_risk - 2 * seconds < worst <= at_risk


def test_auto_returns_to_two_minutes_once_they_are_cheap():
    pace = Pace("auto", between_failures=30_000)
    pace.adopt(0.025, 10.0)
    assert (pace.planned, pace.avoided_overhead) == (12, 0.0025)
    pace.adopt(0.019, 10.0)
    assert (pace.planned, pace.avoided_overhead) == (10, None)


@pytest.mark.parametrize(
    ("cost", "seconds", "interval"), [(0.01, 42, 1), (0.1, 10, 8), (2.0, 42, 1)]
)
def test_the_announced_setting_brings_back_the_two_minutes(cost, seconds, interval):
    pace = Pace("auto")
    pace.adopt(cost, seconds)
    entry = SnapshotIntervalEntry(
        step=20, steps=pace.interval, avoided_overhead=pace.avoided_overhead
    )
    limit = re.search(r"ten minutes.*max_snapshot_overhead=(\S+)", describe(entry))[1]
    assert snapshot_interval(json.loads(limit), cost, seconds, 0) == interval


@pytest.mark.parametrize("step", [100, 118, 119, 120])
def test_auto_secures_a_long_evaluation_as_soon_as_snapshots_of_every_step_would(step):
    ends = [*accumulate(600 if it == step else 1 for it in range(STEPS))]
    _, held = train(Pace("auto"), cost=0.2, ends=ends)
    assert min(held[step + 2]) >= step


@pytest.mark.parametrize(
    ("asks", "early"),
    [([(40, 0), (40, 1)], 40), ([(40, 0), (41, 1)], 41), ([(40, 1)], 41)],
    ids=["in time", "late on one rank", "only on one rank"],
)
def test_all_ranks_take_a_requested_snapshot_after_the_same_step(asks, early):
    taken, _ = train(Pace("auto"), Pace("auto"), cost=0.2, asks=asks)
    assert taken[WINDOW_STEPS:][:2] == [early, early + LONGEST_INTERVAL]


def test_ranks_wait_for_a_commit_only_if_all_of_them_do():
    paces = Pace(None), Pace(None)
    paces[0].ask(is_urgent=True)
    for step, is_agreed in enumerate([False, True]):
        flags = {flag for pace in paces for flag in pace.ballot(step, step)}
        assert commits_at_once(flags) == all(pace.awaits_vote for pace in paces) == is_agreed
        for pace in paces:
            pace.count(flags, step + 1, None)

"""Whose fault an error in user code is, by who fails in two attempts."""

import pytest
from stage import running

from everstep.elastic.protocol.anomalies import Remedy
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.own_loop.rerun.user_errors import MAX_ROUNDS, Attempt, judge, judge_callback


def ranks(*replicas, stages=(0, 1), slots=(0, 1)):
    return frozenset(
        Coordinate(r, stage, slot) for r in replicas for stage in stages for slot in slots
    )


def unreadable(*replicas, **within):
    places = ranks(*replicas, **within)
    return Attempt(places, places, what="ValueError", remedy="Skip it")


def in_loss(*replicas):
    return Attempt(ranks(*replicas, stages=[1]))


def differing(*replicas):
    return Attempt(differing=ranks(*replicas))


def plan_of(replicas):
    return running(tensor=2, stages=2, replicas=replicas).plan


@pytest.mark.parametrize(
    ("replicas", "first", "second", "remedy"),
    [
        (3, unreadable(1), unreadable(0, 1, 2), Remedy.HALT),
        (3, in_loss(1), in_loss(0, 1, 2), Remedy.HALT),
        (1, unreadable(0), unreadable(0), Remedy.HALT),
        (1, in_loss(0), in_loss(0), Remedy.HALT),
        (3, differing(1), differing(1), Remedy.HALT),
        (3, unreadable(1), Attempt(), Remedy.REDO),
        (1, unreadable(0), Attempt(), Remedy.REDO),
        (3, unreadable(1), unreadable(2), Remedy.REDO),
        (3, differing(1), Attempt(), Remedy.REDO),
        (3, in_loss(1), in_loss(1), Remedy.FENCE),
        # The node that has lost its mount has two replicas, one pipeline stage, or one TP rank.
        (3, unreadable(0, 1), unreadable(0, 1), Remedy.FENCE),
        (1, unreadable(0, stages=[1]), unreadable(0, stages=[1]), Remedy.FENCE),
        (1, unreadable(0, slots=[1]), unreadable(0, slots=[1]), Remedy.FENCE),
    ],
)
def test_two_attempts(replicas, first, second, remedy):
    plan = plan_of(replicas)
    finding, suspects = judge(plan, 5, first, second, round_=1)
    assert finding.remedy is remedy
    replaced = first.raised if remedy is Remedy.FENCE else ()
    assert suspects == tuple(member for place, member in plan.placement if place in replaced)
    assert first.first_group(plan).ep_group == min(first.failed).replica


def test_a_step_is_not_repeated_for_ever():
    finding, _ = judge(plan_of(2), 5, unreadable(0), Attempt(), MAX_ROUNDS)
    assert finding.remedy is Remedy.HALT
    assert finding.reason.startswith("step 5 failed 3 times") and finding.reason.endswith("Skip it")


def test_a_worker_whose_callback_alone_keeps_failing_is_replaced_if_no_state_is_lost():
    plan = plan_of(2)
    assert judge_callback(plan, 5, Attempt(), in_a_row=2) is None
    finding, suspects = judge_callback(plan, 5, Attempt(), in_a_row=3)
    assert (finding.remedy, suspects) == (Remedy.FENCE, (plan.placement[0].member,))
    assert judge_callback(plan_of(1), 5, Attempt(), in_a_row=3) is None

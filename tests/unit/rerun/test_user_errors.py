"""Whose fault an error in user code is, by who fails in two attempts."""

import pytest
from stage import running

from everstep.elastic.protocol.anomalies import Remedy
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.rerun.user_errors import MOST_ROUNDS, Attempt, judge


def ranks(*replicas):
    return tuple(Coordinate(replica, 0, slot) for replica in replicas for slot in range(2))


def raised(*replicas):
    return Attempt(raised=ranks(*replicas), what="ValueError", remedy="Skip it")


def differing(*replicas):
    return Attempt(differing=ranks(*replicas))


@pytest.mark.parametrize(
    ("replicas", "first", "second", "remedy", "replaced"),
    [
        (3, raised(1), raised(0, 1, 2), Remedy.HALT, ()),
        (1, raised(0), raised(0), Remedy.HALT, ()),
        (3, raised(1), Attempt(), Remedy.REDO, ()),
        (1, raised(0), Attempt(), Remedy.REDO, ()),
        (3, raised(1), raised(2), Remedy.REDO, ()),
        (3, raised(1), raised(1), Remedy.FENCE, ranks(1)),
        # Two replicas share the node that has lost its mount.
        (3, raised(0, 1), raised(0, 1), Remedy.FENCE, ranks(0, 1)),
        (3, differing(1), differing(1), Remedy.HALT, ()),
        (3, differing(1), Attempt(), Remedy.REDO, ()),
    ],
)
def test_two_attempts(replicas, first, second, remedy, replaced):
    plan = running(tensor=2, replicas=replicas).plan
    finding, suspects = judge(plan, 5, first, second, round_=1)
    assert finding.remedy is remedy
    assert suspects == tuple(member for place, member in plan.placement if place in replaced)
    assert first.team(plan) == (first.raised or first.differing)[0].replica


def test_a_step_is_not_repeated_for_ever():
    plan = running(tensor=2, replicas=2).plan
    finding, _ = judge(plan, 5, raised(0), Attempt(), MOST_ROUNDS)
    assert finding.remedy is Remedy.HALT
    assert finding.reason.startswith("step 5 failed 3 times") and finding.reason.endswith("Skip it")

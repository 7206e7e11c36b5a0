"""Whose fault it is when user code fails in a step. Pure, and the same on all ranks.

A rank whose data set or loss function raises does not die. It completes the step with placeholder
tokens and says so in the commit vote, so all ranks stop at the same place with their state intact.
Then every replica (or expert-parallel group, where there are any) computes the samples of the first
one that failed:

    all of them fail                   a bug of the job: save, and halt
    the same ranks fail, others pass   a problem of their processes or hosts: replace them
    otherwise                          a transient error: run the step again

Ranks that must share a batch and have different ones count as a failure too. If that happens twice
the job halts, since new processes would differ again.
"""

from __future__ import annotations

from dataclasses import dataclass

from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.rerun.machine import Finding

MOST_ROUNDS = 3
"""A step may have so many transient errors; the last of them halts the job."""


@dataclass(frozen=True, slots=True)
class Attempt:
    """What failed in one run of a step. User code raised on the ranks in `raised`; those in
    `differing` had another batch than their peers. `what` and `remedy` describe the first one."""

    raised: tuple[Coordinate, ...] = ()
    differing: tuple[Coordinate, ...] = ()
    what: str = ""
    remedy: str = ""

    @property
    def has_failed(self) -> bool:
        """Whether anything did."""
        return bool(self.raised or self.differing)

    def team(self, plan: Plan) -> int:
        """The first replica, or expert-parallel group, that failed."""
        first, *_ = (*self.raised, *self.differing, plan.placement[0].coordinate)
        return plan.team_of(first.replica)


def judge(
    plan: Plan, step: int, first: Attempt, second: Attempt, round_: int
) -> tuple[Finding, tuple[Member, ...]]:
    """What two attempts show, and the workers that are to be replaced. `round_` counts from 1."""
    failed_teams = {plan.team_of(place.replica) for place in second.raised}
    twice = set(first.raised) & set(second.raised)
    if failed_teams == plan.by_team.keys() or (second.differing and not second.raised):
        how = "again on another replica" if len(plan.by_team) > 1 else "twice"
        return halt(f"step {step}", how if second.raised else "twice", second), ()
    if twice:
        reason = f"step {step} failed twice here, but not on other replicas: {second.what}"
        suspects = tuple(member for place, member in plan.placement if place in twice)
        return _finding(Diagnosis.PERSISTENT, Remedy.FENCE, reason), suspects
    if round_ >= MOST_ROUNDS:
        return halt(f"step {step}", f"{round_} times", first), ()
    reason = f"step {step} failed once, and is run again: {first.what}"
    return _finding(Diagnosis.TRANSIENT, Remedy.REDO, reason), ()


def halt(subject: str, how: str, attempt: Attempt) -> Finding:
    """The finding that the job has a bug."""
    reason = (
        f"{subject} failed {how}, so this is a bug of the job and not a hardware failure: "
        f"{attempt.what}\n{attempt.remedy}"
    )
    return _finding(Diagnosis.CORRECT, Remedy.HALT, reason)


def callback_warning(step: int, what: str) -> Finding:
    """The finding that a callback has failed once."""
    return _finding(Diagnosis.UNDECIDED, Remedy.CONTINUE, f"after step {step}, {what}")


def _finding(diagnosis: Diagnosis, remedy: Remedy, reason: str) -> Finding:
    return Finding(AnomalyKind.USER_CODE, diagnosis, remedy, None, reason)

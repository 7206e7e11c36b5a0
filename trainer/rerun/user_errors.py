"""Whose fault it is when user code fails in a step. Pure, and the same on all ranks.

A rank whose data set or loss function raises does not die. It completes the step with placeholder
tokens and says so in the commit vote, so all ranks stop at the same place with their state intact.
Then every data-parallel replica computes the samples of the first one that failed:

    it fails everywhere                a bug of the job: save, and halt
    the same ranks fail, others pass   a problem of their processes or hosts: replace them
    otherwise                          a transient error: run the step again

Ranks that must share a batch and have different ones count as a failure too. If that happens twice
the job halts, since new processes would differ again.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.rerun.machine import Finding

MOST_ROUNDS = 3
"""A step may have so many transient errors; the last of them halts the job."""
MOST_CALLBACK_ERRORS = 3
"""A worker is replaced if its callback fails in so many steps in a row, and works on another."""


class BatchGroup(NamedTuple):
    """The TP, PP and CP ranks that share a batch: context group `number` of its `ep_group`."""

    ep_group: int
    number: int
    places: tuple[Coordinate, ...]


def batch_groups(plan: Plan) -> list[BatchGroup]:
    """All groups of ranks that share a batch."""
    return [
        BatchGroup(ep_group, number, tuple(p for each in group for p, _ in plan.rows[each.replica]))
        for ep_group in plan.by_ep_group
        for number, group in enumerate(plan.context_groups(ep_group))
    ]


@dataclass(frozen=True, slots=True)
class Attempt:
    """What failed in one run of a step."""

    raised: frozenset[Coordinate] = frozenset()
    """The ranks on which user code failed."""
    unreadable: frozenset[Coordinate] = frozenset()
    """Those among them that could not even read their samples."""
    differing: frozenset[Coordinate] = frozenset()
    """Ranks that must share a batch, and had different ones."""
    what: str = ""
    """A description of the first failure."""
    remedy: str = ""
    """What the user can do about it."""

    @property
    def failed(self) -> frozenset[Coordinate]:
        """The ranks on which anything failed."""
        return self.raised | self.differing

    def first_group(self, plan: Plan) -> BatchGroup:
        """The group whose samples all groups compute in the second attempt."""
        groups = batch_groups(plan)
        return next((each for each in groups if self.failed & {*each.places}), groups[0])

    def failed_everywhere(self, plan: Plan) -> bool:
        """Whether it failed on every rank that ran the code. All ranks read the samples, but only
        the last pipeline stage runs the loss function to its end."""
        stages = range(plan.stages) if self.unreadable else (plan.stages - 1,)
        return all(place in self.raised for place, _ in plan.placement if place.stage in stages)


def judge(
    plan: Plan, step: int, first: Attempt, second: Attempt, round_: int
) -> tuple[Finding, tuple[Member, ...]]:
    """What two attempts show, and the workers that are to be replaced. `round_` counts from 1."""
    if second.failed_everywhere(plan):
        how = "again on another replica" if len(batch_groups(plan)) > 1 else "twice"
        return _halt(f"step {step} failed {how}", second), ()
    if second.differing:
        return _halt(f"step {step} failed twice", second), ()
    if twice := first.raised & second.raised:
        reason = f"step {step} failed twice here, but not on other workers: {second.what}"
        suspects = tuple(member for place, member in plan.placement if place in twice)
        return _finding(Diagnosis.PERSISTENT, Remedy.FENCE, reason), suspects
    if round_ >= MOST_ROUNDS:
        return _halt(f"step {step} failed {round_} times", first), ()
    reason = f"step {step} failed once, and is run again: {first.what}"
    return _finding(Diagnosis.TRANSIENT, Remedy.REDO, reason), ()


def callback_warning(step: int, what: str) -> Finding:
    """The finding that a callback has failed on the first rank."""
    return _finding(Diagnosis.UNDECIDED, Remedy.CONTINUE, f"after step {step}, {what}")


def judge_callback(
    plan: Plan, step: int, repeated: Attempt, in_a_row: int
) -> tuple[Finding, tuple[Member, ...]] | None:
    """What follows once the last rank has `repeated` the callback of `step`, which has failed on
    the first rank in so many steps in a row. None: the job continues."""
    if repeated.raised:
        how = "again on another worker" if len(plan.placement) > 1 else "twice"
        return _halt(f"the callback of step {step} failed {how}", repeated), ()
    # Without another replica, the worker's state would be lost with it.
    if in_a_row < MOST_CALLBACK_ERRORS or len(plan.rows) == 1:
        return None
    reason = f"the callback failed here in {in_a_row} steps in a row, but not on another worker"
    return _finding(Diagnosis.PERSISTENT, Remedy.FENCE, reason), (plan.placement[0].member,)


def _halt(failure: str, attempt: Attempt) -> Finding:
    reason = f"{failure}, so the cause is the job's code or data, and not a GPU: {attempt.what}"
    return _finding(Diagnosis.CORRECT, Remedy.HALT, f"{reason}\n{attempt.remedy}")


def _finding(diagnosis: Diagnosis, remedy: Remedy, reason: str) -> Finding:
    return Finding(AnomalyKind.USER_CODE, diagnosis, remedy, None, reason)

"""Diagnoses an exception in user code. This module does no I/O, and all ranks get the same result.

A rank whose data set or loss function raises does not exit. It completes the step with placeholder
tokens and reports the error in the commit vote, so all ranks stop at the same point with their
state intact. Then every data-parallel replica computes the samples of the first replica that
failed:

    all ranks fail                     a bug in the job: save and halt
    the same ranks fail, others pass   a problem of their processes or hosts: replace them
    otherwise                          a transient error: run the step again

It also counts as a failure if ranks that must share a batch read different samples. If that happens
twice the job halts, because new processes would differ again.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.elastic.protocol.topology import Member
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.own_loop.rerun.machine import Finding

MAX_ROUNDS = 3
"""The number of transient errors of user code in one step at which the job halts."""
MAX_CALLBACK_ERRORS = 3
"""The number of consecutive callback errors after which a worker is replaced, provided that the
callback succeeds on another worker."""


class BatchGroup(NamedTuple):
    """The TP, PP and CP ranks that compute on the same local batch.

    `ep_group` is the index of their expert-parallel group, and `number` is the index of their
    context-parallel group within it.
    """

    ep_group: int
    number: int
    places: tuple[Coordinate, ...]


def batch_groups(plan: OwnLoopPlan) -> list[BatchGroup]:
    """Partition the job's ranks into the groups of TP, PP and CP ranks that read the same batch."""
    return [
        BatchGroup(
            ep_group, number, tuple(p for layout in group for p, _ in plan.rows[layout.replica])
        )
        for ep_group in plan.by_ep_group
        for number, group in enumerate(plan.context_groups(ep_group))
    ]


@dataclass(frozen=True, slots=True)
class Attempt:
    """The ranks on which the user's code failed during one attempt at a training step, and why."""

    raised: frozenset[Coordinate] = frozenset()
    """The ranks on which user code failed."""
    unreadable: frozenset[Coordinate] = frozenset()
    """The ranks among `raised` that could not read their samples."""
    differing: frozenset[Coordinate] = frozenset()
    """The ranks that should have read the same batch, but read different samples."""
    what: str = ""
    """A description of the first failure."""
    remedy: str = ""
    """Advice for the user on how to fix the failure."""

    @property
    def failed(self) -> frozenset[Coordinate]:
        """The ranks on which user code failed in any way."""
        return self.raised | self.differing

    def first_group(self, plan: OwnLoopPlan) -> BatchGroup:
        """Return the ranks that share the first local batch on which the user's code failed.

        All replicas then retry that batch to diagnose the error.
        """
        groups = batch_groups(plan)
        return next((group for group in groups if self.failed & {*group.places}), groups[0])

    def failed_everywhere(self, plan: OwnLoopPlan) -> bool:
        """Return whether the user code failed on every rank that ran it.

        All ranks read the samples, but only the last pipeline stage completes the loss function.
        """
        stages = range(plan.stages) if self.unreadable else (plan.stages - 1,)
        return all(place in self.raised for place, _ in plan.placement if place.stage in stages)


def judge(
    plan: OwnLoopPlan, step: int, first: Attempt, second: Attempt, round_: int
) -> tuple[Finding, tuple[Member, ...]]:
    """Diagnose a user code error from two runs of a step, and name the workers to replace.

    `round_` starts at 1.
    """
    if second.failed_everywhere(plan):
        how = "again on another replica" if len(batch_groups(plan)) > 1 else "twice"
        return _halt(f"step {step} failed {how}", second), ()
    if second.differing:
        return _halt(f"step {step} failed twice", second), ()
    if twice := first.raised & second.raised:
        reason = f"step {step} failed twice on the same workers, but not on others: {second.what}"
        suspects = tuple(member for coordinate, member in plan.placement if coordinate in twice)
        return _finding(Diagnosis.PERSISTENT, Remedy.FENCE, reason), suspects
    if round_ >= MAX_ROUNDS:
        return _halt(f"step {step} failed {round_} times", first), ()
    reason = f"step {step} failed once, and will be run again: {first.what}"
    return _finding(Diagnosis.TRANSIENT, Remedy.REDO, reason), ()


def callback_warning(step: int, what: str) -> Finding:
    """Return a warning that the script's `on_step` callback has failed on the first rank."""
    return _finding(Diagnosis.UNDECIDED, Remedy.CONTINUE, f"after step {step}, {what}")


def judge_callback(
    plan: OwnLoopPlan, step: int, repeated: Attempt, in_a_row: int
) -> tuple[Finding, tuple[Member, ...]] | None:
    """Diagnose an error in the `on_step` callback, after the last rank has retried the call.

    `repeated` is the outcome of that retry. `in_a_row` counts the consecutive steps in which the
    callback failed on the first rank. Returns the diagnosis and the workers to replace, or None if
    the job continues unchanged.
    """
    if repeated.raised:
        how = "again on another worker" if len(plan.placement) > 1 else "twice"
        return _halt(f"the callback of step {step} failed {how}", repeated), ()
    # Without another replica, the worker's state would be lost with it.
    if in_a_row < MAX_CALLBACK_ERRORS or len(plan.rows) == 1:
        return None
    reason = f"the callback failed on this worker in {in_a_row} steps in a row, but not on another"
    return _finding(Diagnosis.PERSISTENT, Remedy.FENCE, reason), (plan.placement[0].member,)


def _halt(failure: str, attempt: Attempt) -> Finding:
    reason = f"{failure}, so the cause is the job's code or data, and not a GPU: {attempt.what}"
    return _finding(Diagnosis.CORRECT, Remedy.HALT, f"{reason}\n{attempt.remedy}")


def _finding(diagnosis: Diagnosis, remedy: Remedy, reason: str) -> Finding:
    return Finding(AnomalyKind.USER_CODE, diagnosis, remedy, None, reason)

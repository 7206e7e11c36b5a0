"""Decides what a NaN or a spike means, and what to do about it. This module is pure.

A suspect step runs again on the same GPUs, and then on others. Megatron makes the first of these
reruns for its own checks, which `verdict` interprets. A spike shows only after the update, so both
of its reruns start from a snapshot. If no GPU is to blame, the user's `Policy` decides.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean
from typing import Final, NamedTuple

from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.plan import PendingRerun
from everstep.elastic.protocol.topology import Member
from everstep.trainer.megatron_loop.adapter.reruns.machine import Finding
from everstep.trainer.numerics.loss_curve import Reading

NOT_FINITE: Final = (AnomalyKind.NAN, AnomalyKind.INF)
NORM_STANDS_OUT: Final = 1.5
"""The factor by which a replica's gradient norm must exceed all others to make it a suspect."""


class Verdict(NamedTuple):
    """The diagnosis and remedy for a NaN or a spike.

    `reason` is a clause for the log message, where it follows what was seen.
    """

    diagnosis: Diagnosis
    remedy: Remedy
    suspects: tuple[Member, ...]
    reason: str

    @property
    def stops_ranks(self) -> bool:
        """Whether the ranks abandon the step, and wait for another plan."""
        return self.remedy not in (Remedy.CONTINUE, Remedy.FENCE)

    def after(self, seen: str) -> Verdict:
        """Return this verdict with a reason that begins with what was `seen`."""
        return self._replace(reason=f"{seen}; {self.reason}")


def verdict(
    finding: Finding,
    rejecting: tuple[Member, ...],
    pending_rerun: PendingRerun | None,
    knows_history: bool,
) -> Verdict | None:
    """Diagnose a step from Megatron's NaN and spike checks, and choose a remedy.

    Returns None if there is nothing to report. `rejecting` are the workers whose checks failed.
    `pending_rerun` is set if this step is a rerun that the controller ordered to verify an earlier
    result. `knows_history` is true if Megatron's spike checks still have the values of earlier
    steps to compare with.
    """
    undecided, halt = Diagnosis.UNDECIDED, Remedy.HALT
    if finding is Finding.TOLERATED:
        return Verdict(undecided, Remedy.CONTINUE, (), "the check is not fatal")
    if finding is Finding.PASSED:
        if pending_rerun is None or not pending_rerun.suspects:
            return None
        if not knows_history and pending_rerun.kind not in NOT_FINITE:
            reason = "the result cannot be checked again, because no snapshot had earlier values"
            return Verdict(undecided, Remedy.CONTINUE, (), reason)
        if pending_rerun.has_moved:
            reason = "the result was wrong twice on the same GPUs, and correct on other GPUs"
            return Verdict(Diagnosis.PERSISTENT, Remedy.FENCE, pending_rerun.suspects, reason)
        reason = "the result was wrong twice, and correct in new processes on the same GPUs"
        return Verdict(Diagnosis.TRANSIENT, Remedy.CONTINUE, pending_rerun.suspects, reason)
    if pending_rerun is not None and pending_rerun.has_moved:
        reason = "it was also rejected on other GPUs, so check the data and the learning rate"
        return Verdict(Diagnosis.CORRECT, halt, (), reason)
    if finding is Finding.TRANSIENT:
        if pending_rerun is not None:
            reason = "it was also rejected before the restart, with other values, so check the data"
            return Verdict(Diagnosis.CORRECT, halt, (), reason)
        reason = "the in-place rerun gave a different result, so the step is redone"
        return Verdict(Diagnosis.TRANSIENT, Remedy.REDO, rejecting, reason)
    if pending_rerun is not None and pending_rerun.suspects:
        reason = "the result repeats and no other GPU is available, so add a spare to test these"
        return Verdict(undecided, halt, rejecting, reason)
    reason = "the in-place rerun gave the same result, so the step is rerun on other GPUs"
    return Verdict(undecided, Remedy.REDO, rejecting, reason)


class ReplicaResult(NamedTuple):
    """What a replica computed before the all-reduce, or 0 where that is unknown.

    Replicas that share experts or sequences count as one.
    """

    members: tuple[Member, ...]
    loss: float
    grad_norm: float


def verdict_on_repeat(
    reading: Reading,
    pending_rerun: PendingRerun,
    replicas: Sequence[ReplicaResult],
    knows_history: bool,
) -> Verdict | None:
    """Like `verdict`, for a repeated step that has passed Megatron's fatal checks."""
    if reading.kind is None:
        if not math.isfinite(reading.point.grad_norm):
            reason = "Megatron skipped the rerun's update, so there is nothing to compare"
            return Verdict(Diagnosis.UNDECIDED, Remedy.CONTINUE, (), reason)
        was_spike = pending_rerun.kind not in NOT_FINITE
        if was_spike and reading.is_borderline:
            reason = "the rerun was nearly a spike too, so rounding may explain the difference"
            return Verdict(Diagnosis.UNDECIDED, Remedy.CONTINUE, (), reason)
        if was_spike and not pending_rerun.suspects:
            return Verdict(Diagnosis.TRANSIENT, Remedy.CONTINUE, (), "the rerun showed no spike")
        return verdict(Finding.PASSED, (), pending_rerun, knows_history)
    if pending_rerun.has_moved or pending_rerun.suspects:
        return verdict(Finding.REPEATED, pending_rerun.suspects, pending_rerun, knows_history)
    suspects = _source_of(reading, replicas)
    if suspects is None:
        reason = "the result repeats, and nothing shows which replica it comes from"
        return Verdict(Diagnosis.UNDECIDED, Remedy.HALT, (), reason)
    if not suspects:
        reason = "the result repeats in several replicas, so check the data and the learning rate"
        return Verdict(Diagnosis.CORRECT, Remedy.HALT, (), reason)
    return verdict(Finding.REPEATED, suspects, pending_rerun, knows_history)


def _source_of(reading: Reading, replicas: Sequence[ReplicaResult]) -> tuple[Member, ...] | None:
    """Return the one replica that explains a result, () if it takes several, or None if unknown."""
    if len(replicas) == 1:
        return replicas[0].members
    if broken := [it for it in replicas if not math.isfinite(it.loss + it.grad_norm)]:
        return broken[0].members if len(broken) == 1 else ()
    if reading.bounds and reading.kind is AnomalyKind.SPIKE and any(it.loss for it in replicas):
        *others, worst = sorted(replicas, key=lambda it: it.loss)
        halfway = (reading.bounds.loss + reading.point.loss) / 2
        return worst.members if fmean(it.loss for it in others) <= halfway else ()
    if reading.kind is AnomalyKind.GRAD_NORM and any(it.grad_norm for it in replicas):
        *_, second, worst = sorted(replicas, key=lambda it: it.grad_norm)
        return worst.members if worst.grad_norm > NORM_STANDS_OUT * second.grad_norm else ()
    return None

"""Combines the `diagnosis` of a run with the user's `policy`. This module is pure."""

from __future__ import annotations

from everstep.elastic.protocol.anomalies import Diagnosis, Remedy
from everstep.elastic.protocol.plan import PendingRerun
from everstep.trainer.megatron_loop.reruns.diagnosis import RerunVerdict, Run, diagnose
from everstep.trainer.megatron_loop.reruns.policy import Policy


def decide(run: Run, step: int, rerun: PendingRerun | None, policy: Policy) -> RerunVerdict | None:
    """Return what to do after a rerun, or after a run that Megatron's checks have objected to."""
    reading = run.reading
    if reading is not None and rerun is not None:
        reading = policy.in_rerun(reading, rerun.seen)
        run = run._replace(kind=reading.kind, reading=reading)
    found = diagnose(run, rerun)
    if found is None:
        return None
    if reading is None:
        return policy.applied_to(found, step, may_apply=False)
    found = policy.after_rerun(found, reading)
    is_of_data = found.diagnosis is Diagnosis.CORRECT and found.remedy is Remedy.CONTINUE
    is_elsewhere = rerun is not None and rerun.has_moved and not rerun.has_same_layout
    if is_of_data and is_elsewhere and not policy.settings.has_policy:
        # Fewer replicas round differently, and a healthy job must end on torchrun's bits.
        reason = f"{found.reason}; the step is repeated on all GPUs"
        return found._replace(remedy=Remedy.REDO, reason=reason)
    return found

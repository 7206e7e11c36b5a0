"""The remedies for numerical faults on everstep's loop: rerun, repair, roll back or halt.

This module is pure. `elastic.controller.anomalies` keeps the record of the workers' reports.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from everstep.elastic.checkpoint.manifest import INITIAL, CheckpointId, PendingRerunRecord
from everstep.elastic.controller.anomalies import describe
from everstep.elastic.controller.ending import Ending, end
from everstep.elastic.controller.events import Effect
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.messages import Anomaly
from everstep.elastic.protocol.plan import PendingRerun

if TYPE_CHECKING:
    from everstep.elastic.controller.generations import Job


def handle_anomaly(job: Job, anomaly: Anomaly, now: float) -> list[Effect]:
    """Record a numerical fault, and apply the remedy on which the workers have agreed."""
    result = job.anomalies.record(anomaly)
    is_current = anomaly.generation == job.generation and not job.is_announced
    if not result or not is_current:
        return result
    cause = f"{describe(anomaly)}: {anomaly.reason}"
    if anomaly.is_open:
        job.pending_reruns.open = PendingRerun(
            anomaly.step, anomaly.kind, anomaly.suspects, has_moved=False
        )
    if anomaly.remedy is Remedy.REPAIR:
        job.unsound = anomaly.suspects
    if anomaly.is_open or anomaly.remedy is Remedy.REPAIR:
        return result + job.announce(cause, True, now)
    if anomaly.remedy is Remedy.ROLLBACK:
        return result + _roll_back(job, anomaly, cause, now)
    if anomaly.remedy is not Remedy.HALT:
        return result
    if anomaly.kind is AnomalyKind.USER_CODE:
        return result + _stop_after(job, anomaly.step - 1, "halted", anomaly.reason, now)
    undecided = anomaly.diagnosis is Diagnosis.UNDECIDED
    outcome = "resume_to_disambiguate" if undecided else "failed_on_result_validation"
    if undecided:
        devices = tuple(member.device for member in anomaly.suspects)
        job.saves.pending_rerun = PendingRerunRecord(anomaly.step, anomaly.kind, devices)
    return result + _stop_after(job, anomaly.step - 1, outcome, cause, now)


def _roll_back(job: Job, anomaly: Anomaly, cause: str, now: float) -> list[Effect]:
    """Roll back to a checkpoint from before the anomaly, or halt if that is impossible."""
    settings = job.anomalies.settings
    if not job.saves.is_on:
        return job.halt(f"{cause}, and the job saves no checkpoints to roll back to", now)
    if not job.saves.is_listed:
        return job.halt(f"{cause}, and {job.saves.location_fails}", now)
    if not job.anomalies.may_roll_back(anomaly.step):
        return job.halt(
            f"{cause}, after {settings.max_rollbacks} rollbacks within "
            f"{settings.rollback_window_steps} steps; look at the data, lower "
            "train.learning_rate, or raise rerun.max_rollbacks",
            now,
        )
    checkpoint = job.saves.newest_before(anomaly.sound_before) or INITIAL
    entries = job.pending_reruns.roll_back(
        checkpoint, anomaly, cause, _steps_to_skip(job, checkpoint, anomaly)
    )
    return entries + job.announce(cause, True, now)


def _steps_to_skip(job: Job, checkpoint: CheckpointId, anomaly: Anomaly) -> tuple[int, int]:
    """Return the indices of the first and the last global batch to skip after a rollback.

    The range covers all samples that were consumed since `checkpoint`. Batches are counted at the
    full batch size, even during a batch size ramp.
    """
    shape, first = job.shape, job.tiers.next_sample(checkpoint)
    next_sample = job.plans[anomaly.generation].first_of(anomaly.step + 1)
    if next_sample is None:
        return checkpoint.step + 1, anomaly.step
    first = shape.first_sample(checkpoint.step + 1) if first is None else first
    step = shape.full_step_of(first)
    return step, step + (next_sample - first - 1) // shape.global_batch_size


def _stop_after(job: Job, step: int, outcome: str, reason: str, now: float) -> list[Effect]:
    """Save a checkpoint of `step` and end the job. The workers are already paused after `step`."""
    if step < 0:
        return end(job.phases, outcome, reason)
    deadline = now + job.checkpoint_settings.grace_seconds
    job.ending = Ending(job.phases, outcome, reason, step - 1, deadline)
    return job.end_if_saved(now)

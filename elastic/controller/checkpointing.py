"""Requests a job's checkpoints, and handles the workers' reports about them. Pure."""

from __future__ import annotations

from typing import Any

from everstep.elastic.controller.events import Effect
from everstep.elastic.controller.job import Job
from everstep.elastic.protocol.messages import (
    CheckpointRefused,
    Finalized,
    SaveFailed,
    SaveSkipped,
    ShardWritten,
)


def save_if_due(job: Job[Any], now: float) -> list[Effect]:
    """Request a save that is due by time or must be retried, and abandon a late save."""
    if job.ending is not None:
        # An ending job requests its last save separately.
        return []
    checks = (saves.check(job.commits.newest, now) for saves in job.tiers.values())
    return [effect for effects in checks for effect in effects]


def record_save(
    job: Job[Any], report: ShardWritten | Finalized | SaveFailed | SaveSkipped, now: float
) -> list[Effect]:
    """Record a worker's part of a save. An abandoned save is deleted once nobody writes to it."""
    result = job.tiers.record(report, now)
    if not isinstance(report, ShardWritten | SaveFailed):
        return result
    if job.ending is not None or report.checkpoint.step == job.shape.steps - 1:
        # The job's last step is saved again.
        return result
    return result + job.tiers[report.tier].clean_after(report.checkpoint, report.member)


def refuse_checkpoint(job: Job[Any], refused: CheckpointRefused, now: float) -> list[Effect]:
    """Record that a worker cannot load a checkpoint, which is no failure of its GPU."""
    result: list[Effect] = job.tiers.exclude(refused)
    if refused.generation != max(job.plans, default=0):
        return result
    return result + job.retry_load(refused, now)

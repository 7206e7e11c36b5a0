"""What a job does when a worker cannot load a checkpoint. This module is pure."""

from __future__ import annotations

from everstep.elastic.controller.events import Effect
from everstep.elastic.controller.job import Job
from everstep.elastic.protocol.journal.checkpoints import CheckpointUnreadableEntry
from everstep.elastic.protocol.messages import (
    CheckpointRefused,
)
from everstep.health.formatting import duration


def refuse_checkpoint(job: Job, refused: CheckpointRefused, now: float) -> list[Effect]:
    """Roll back to an older checkpoint if one is damaged, or retry one that is unreadable.

    The error does not count as a failure of the worker's GPU.
    """
    result: list[Effect] = job.tiers.exclude(refused)
    if refused.generation != job.generation or job.is_announced:
        # Another worker has reported this, or another generation is already announced.
        return result
    job.recoveries.forget_fruitless()
    if not refused.is_damaged:
        return _read_again(job, refused, now)
    job.read_retries.reset()
    cause = f"the checkpoint of step {refused.checkpoint.step} cannot be loaded"
    return result + job.announce(cause, True, now)


def _read_again(job: Job, refused: CheckpointRefused, now: float) -> list[Effect]:
    """Begin another attempt at an unreadable checkpoint, or halt if the time for that is up."""
    if not (seconds := job.read_retries.record_failure(now)):
        return job.halt(
            f"the checkpoint could not be read for {duration(job.read_retries.seconds)} "
            f"(checkpoint.timeout_seconds), last by {refused.member.device}: {refused.reason}; "
            "it is kept, so start the job again when the storage works",
            now,
        )
    entry = CheckpointUnreadableEntry(
        step=refused.checkpoint.step,
        generation=refused.generation,
        member=str(refused.member),
        reason=refused.reason,
        seconds=round(seconds, 3),
    )
    # Time limits these attempts, so they do not count toward health.max_recoveries.
    job.recoveries.first_generation += 1
    return [entry, *job.announce("the checkpoint could not be read", True, now)]

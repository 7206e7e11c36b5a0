"""The start of a job: when its first plan is made, and with which workers.

This module is pure.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from everstep.elastic.checkpoint.manifest import INITIAL
from everstep.elastic.controller.events import Effect
from everstep.elastic.protocol.journal.job import LateStartEntry
from everstep.health.formatting import duration

if TYPE_CHECKING:
    from everstep.elastic.controller.generations import Job


def can_start(job: Job) -> bool:
    """Return whether the job has everything that it needs to start training.

    The job waits for the list of checkpoints, because it may resume from one. If some GPUs are
    suspected of computing wrong results, it also waits for the spares. If a GPU will never get a
    worker, a ready spare takes its place.
    """
    if job.members.may_grow:
        has_workers = job.members.complete and not job.pending_reruns.devices
    else:
        has_workers = _staying(job) >= len(job.members.preferred)
    return has_workers and job.saves.is_listed


def start_without_late_workers(job: Job, now: float) -> list[Effect]:
    """Start or halt a job whose preferred (non-spare) GPUs were not all ready in time.

    The job starts if spares replace all missing GPUs, or if it may start with fewer workers. A job
    with a checkpoint resumes with the workers that it has.
    """
    if not job.saves.is_listed:
        return job.halt(
            f"{job.saves.location_fails}; the job cannot start, because it may have to "
            "resume from a checkpoint there",
            now,
        )
    missing = ", ".join(map(str, job.members.missing()))
    waited = duration(job.start_seconds)
    late = f"workers on {missing} were not ready {waited} after the start"
    staying = _staying(job)
    there = f"{staying} of the {len(job.members.preferred)} required workers"
    if staying >= len(job.members.preferred):
        remedy = "spares replace them"
    elif staying and job.tiers.newest() not in (None, INITIAL):
        remedy = f"the job resumes with {there}"
    elif staying and job.shape.start_seconds is not None:
        remedy = f"the job starts with {there}"
    else:
        remedy = "see their logs, or raise cluster.start_timeout_seconds"
        if job.shape.start_seconds is None:
            remedy = (
                "see their logs, raise health.spawn_timeout_seconds, or set "
                "cluster.start_timeout_seconds to start with fewer"
            )
        return job.halt(f"{late}, and only {there} were ready; {remedy}", now)
    return [LateStartEntry(reason=f"{late}; {remedy}"), *job.plan_now(now)]


def await_first_agent(job: Job, now: float) -> None:
    """Extend the job's startup timeout for as long as no node's agent has registered."""
    if not job.plans and not job.members.has_agent:
        job.quiescence.extend(now, job.start_seconds)


def _staying(job: Job) -> int:
    """Return the number of ready workers whose nodes are not draining."""
    return len(job.members.workers().keys() - job.members.leaving())

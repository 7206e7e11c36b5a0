"""The wording of loss spikes and rollbacks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from everstep.elastic.planning.explain import few
from everstep.elastic.protocol.journal.training import AnomalyEntry, RollbackEntry
from everstep.elastic.run_files.status import JobStatus
from everstep.health.formatting import step_name


def batch_names(ranges: Iterable[tuple[int, int]]) -> str:
    """Name ranges of skipped batches, each given by its first and last index."""
    parts = [
        f"{first + 1}-{last + 1}" if last > first else f"{first + 1}" for first, last in ranges
    ]
    return f"iterations {', '.join(few(parts))}" if parts else ""


def spike_of(entry: AnomalyEntry) -> str:
    """Describe a spike, beginning with its step."""
    step = step_name(entry.step)
    return entry.reason if entry.reason.startswith(step) else f"{step}: {entry.reason}"


def rollback_of(entry: RollbackEntry) -> str:
    """Say how far a rollback went."""
    kept = step_name(entry.resume_step - 1) if entry.resume_step else "the start"
    if entry.request:
        return f"to {kept}, on request"
    return f"from {step_name(entry.step)} back to {kept}"


def spike_rows(status: JobStatus) -> Iterator[tuple[str, str]]:
    """Yield the rows of `everstep status` about a lasting spike, rollbacks and skipped batches."""
    if status.spike_since is not None:
        yield "spike lasts", f"since {step_name(status.spike_since)}"
    if status.last_rollback is not None:
        yield "last rollback", rollback_of(status.last_rollback)
    if status.skipped_batches:
        yield "skipped", batch_names(status.skipped_batches)

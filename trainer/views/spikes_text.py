"""The wording of loss spikes, rollbacks and GPUs that compute wrongly."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from everstep.elastic.planning.explain import few
from everstep.elastic.protocol.journal.training import AnomalyEntry, GpuProvenEntry, RollbackEntry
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


def doubtful_steps_of(entry: GpuProvenEntry) -> str:
    """Name the iterations that a faulty GPU may have spoiled, and the checkpoint before them."""
    steps = batch_names([(entry.step, entry.last_step)])
    if entry.stays:
        steps = f"iterations from {entry.step + 1} on"
    if entry.checkpoint is None:
        return f"{steps}, with no checkpoint before them"
    return f"{steps}, after the checkpoint of {step_name(entry.checkpoint)}"


def _doubt_of(proven: GpuProvenEntry, returned_to: int | None) -> str:
    """Say what is left of a faulty GPU's errors, and how to go back further."""
    if returned_to == 0:
        return "none of its errors are left, since the job has returned to the start"
    earlier = "Errors may have begun earlier"
    if returned_to is None:
        return (
            f"{doubtful_steps_of(proven)}. These are still in the weights. {earlier}, and "
            "`everstep rollback RUN_DIR` lists the iterations to go back to."
        )
    return (
        f"the job has returned to iteration {returned_to}, before its first proof. {earlier}. "
        f"To go back further, run `everstep rollback RUN_DIR --to {returned_to - 1}`."
    )


def spike_rows(status: JobStatus) -> Iterator[tuple[str, str]]:
    """Yield the rows of `everstep status` about spikes, proofs, rollbacks and skipped batches."""
    if status.spike_since is not None:
        yield "spike lasts", f"since {step_name(status.spike_since)}"
    if proof := status.last_proof:
        yield "wrong result", f"on {proof.device} {proof.finding}"
    if proven := status.last_proven_gpu:
        yield "doubtful", f"because of {proven.device}: {_doubt_of(proven, status.returned_to)}"
    if status.last_rollback is not None:
        yield "last rollback", rollback_of(status.last_rollback)
    if status.skipped_batches:
        yield "skipped", batch_names(status.skipped_batches)

"""Sends an update to a running job, and follows it to its outcome."""

from __future__ import annotations

import math
from typing import Final

import typer

from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.requests import (
    UpdateAppliedEntry,
    UpdateCheckedEntry,
    UpdateRefusedEntry,
    UpdateRevertedEntry,
    UpdateSkippedEntry,
)
from everstep.elastic.protocol.updates import UpdateRequested
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.operations.running_job import RunningJob
from everstep.trainer.views.update_text import sentence_of

_CODES: Final[dict[type, ExitCode]] = {
    UpdateAppliedEntry: ExitCode.COMPLETED,
    UpdateSkippedEntry: ExitCode.COMPLETED,
    UpdateRefusedEntry: ExitCode.REFUSED,
    UpdateRevertedEntry: ExitCode.FAILED,
}


def update_job(job: RunningJob, request: UpdateRequested) -> ExitCode:
    """Print the update's progress, and return the exit code. Raises ValueError and OSError."""
    codes: list[ExitCode] = []

    def show(entry: object) -> None:
        if not isinstance(entry, JournalEntry) or getattr(entry, "id", None) != request.id:
            return
        if sentence := sentence_of(entry):
            code = _CODES.get(type(entry))
            typer.echo(sentence, err=bool(code))
            if isinstance(entry, UpdateCheckedEntry) and not request.is_dry_run:
                typer.echo(
                    "The ranks will restart with the update after their current step, and test it."
                )
            if code is not None:
                codes.append(code)

    job.listener = show
    job.request(request)
    try:
        job.wait(lambda: codes, math.inf)
    except KeyboardInterrupt:
        typer.echo(
            f"The job continues with update {request.id}, and records the result in its journal.",
            err=True,
        )
        return ExitCode.INTERRUPTED
    if not codes:
        typer.echo(f"The job ended ({job.stats.condition}) without the update.", err=True)
    return codes[0] if codes else ExitCode.FAILED

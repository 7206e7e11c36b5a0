"""Changes a running job's operating settings, and tries its `notify.command`."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final
from uuid import uuid4

import typer

from everstep.elastic.config.operating import COMMAND, OPERATING
from everstep.elastic.protocol.journal.requests import (
    NotifyTriedEntry,
    SettingsChangedEntry,
    UpdateRefusedEntry,
)
from everstep.elastic.protocol.updates import SettingsRequested, TrialRequested
from everstep.elastic.run_files.run_dir import put_command_aside
from everstep.elastic.run_files.secret_files import placeholder_of
from everstep.trainer.config.file import load_settings, name_in, overridden
from everstep.trainer.config.from_flags import FROM_FLAGS
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.schema import schema_at
from everstep.trainer.config.updated import BY_USER, operated, value_of, with_settings
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.operations.running_job import TAKE_SECONDS, RunningJob

_WITHOUT_HOOKS: Final = ("rerun.", "spike.", "megatron.")


def _present(job: RunningJob) -> RunConfig:
    launch = job.config
    with suppress(ValueError):
        launch = with_settings(launch, dict(job.stats.updated))
    return operated(launch, job.stats.flags.operating)


def asked_settings(job: RunningJob, overrides: Sequence[str]) -> dict[str, Any]:
    """Return the operating settings among `overrides`. Raises ValueError if any cannot change."""
    given = overridden(overrides)
    for name in map(name_in, overrides):
        is_off = name == "megatron.protection" and given["megatron"]["protection"] == "restarts"
        is_fixed = name not in (*OPERATING, *BY_USER) and schema_at(name.split(".")) is not None
        needs_hooks = job.config.megatron.why_no_hooks and name.startswith(_WITHOUT_HOOKS)
        if source := FROM_FLAGS.get(name):
            raise ValueError(f"--set {name}: This setting follows from {source}.")
        if is_off or is_fixed or needs_hooks:
            raise ValueError(
                f"--set {name}: This change needs a new launch. Run `everstep stop {job.run_dir} "
                f"--save`, and then `everstep resume {job.run_dir} --set {name}=...`."
            )
    own = [it for it in overrides if name_in(it) not in BY_USER]
    asked = load_settings(_present(job).model_dump(mode="json"), "the update", own)
    return {name: value_of(asked, name) for name in map(name_in, own)}


def change_settings(job: RunningJob, values: dict[str, Any], *, is_dry_run: bool) -> ExitCode:
    """Print the changes, and have the job take them. Raises ValueError and OSError."""
    present = _present(job)
    request = SettingsRequested(uuid4().hex[:8], values)
    typer.echo(f"Update {request.id} sets:")
    for name, value in values.items():
        typer.echo(f"  {name}: {_change(name, value_of(present, name), value)}")
    if is_dry_run:
        return ExitCode.COMPLETED
    # The job's own copy may be another user's, and this user may be the one who resumes the run.
    with suppress(OSError):
        put_command_aside(job.run_dir, values.get(COMMAND))
    answer = _ask(
        job,
        request,
        TAKE_SECONDS,
        lambda it: (
            isinstance(it, SettingsChangedEntry | UpdateRefusedEntry) and it.id == request.id
        ),
    )
    if answer is None:
        typer.echo(f"The job has not confirmed it. See `everstep status {job.run_dir}`.", err=True)
        return ExitCode.FAILED
    if isinstance(answer, UpdateRefusedEntry):
        raise ValueError(f"{answer.reason}.")
    typer.echo("The job has taken these settings, and keeps them when it resumes.")
    return ExitCode.COMPLETED


def _ask(
    job: RunningJob,
    request: SettingsRequested | TrialRequested,
    seconds: float,
    is_answer: Callable[[object], bool],
) -> Any:
    """Send a request, and return the journal's first answer within `seconds`, or None."""
    answers: list[object] = []
    job.listener = lambda entry: answers.append(entry) if is_answer(entry) else None
    job.request(request)
    return answers[0] if job.wait(lambda: answers, seconds) else None


def _change(name: str, old: Any, new: Any) -> str:
    if name != COMMAND:
        return " -> ".join(json.dumps(value).strip('"') for value in (old, new))
    if new is None:
        return "none"
    is_same = placeholder_of(old) == placeholder_of(new)
    return f"{'the same' if is_same else 'a new'} command, which runs as the job's user"


def try_notifying(job: RunningJob) -> ExitCode:
    """Have the job send a trial message, and say how that went. Raises ValueError and OSError."""
    notify = _present(job).notify
    if notify.command is None:
        raise ValueError(
            f"The job has no {COMMAND}. Give it one with `everstep update {job.run_dir} --set "
            f"{COMMAND}=...`."
        )
    request = TrialRequested(uuid4().hex[:8])
    answer = _ask(
        job,
        request,
        notify.timeout_seconds + TAKE_SECONDS,
        lambda it: isinstance(it, NotifyTriedEntry) and it.request == request.id,
    )
    if answer is None:
        typer.echo("The job has not said whether it sent the trial message.", err=True)
        return ExitCode.FAILED
    if problem := answer.problem:
        typer.echo(f"{COMMAND} failed for the trial message: {problem}", err=True)
        return ExitCode.FAILED
    typer.echo(f"{COMMAND} has taken the trial message, and exited with 0.")
    return ExitCode.COMPLETED

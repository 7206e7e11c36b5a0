"""Asks a running job for a checkpoint, and waits until that is complete."""

from __future__ import annotations

import shlex
import time
from pathlib import Path
from uuid import uuid4

import typer

from everstep.elastic.checkpoint.megatron_tracker import folder_of
from everstep.elastic.checkpoint.paths import is_in_bucket, path_of
from everstep.elastic.protocol.journal.requests import SaveRefusedEntry, SaveServedEntry
from everstep.elastic.protocol.messages import CheckpointRequested
from everstep.elastic.run_files.job_stats import Condition
from everstep.elastic.run_files.run_dir import JOURNAL, launcher_of
from everstep.health.formatting import duration
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.operations.find_run import find_run_dir
from everstep.trainer.operations.running_job import PROGRESS_SECONDS, JobOver, RunningJob
from everstep.trainer.views.status import status_now

Answer = SaveServedEntry | SaveRefusedEntry


def run_dir_of(config: RunConfig) -> Path:
    """Return the run directory of a job, which its --save names. Raises ValueError."""
    _require_saves(config)
    save = path_of(config.checkpoint.location)
    run_dir = find_run_dir(save)
    if not save.is_absolute() or not (run_dir / JOURNAL).exists():
        raise ValueError(
            f"The --save of job {config.job}, {save}, names no run that is visible here. Give the "
            "job's run directory, on a host that mounts it."
        )
    return run_dir


def save_on_demand(run_dir: Path) -> ExitCode:
    """Print the path of a checkpoint of the job's present state, and return the exit code.

    Raises ValueError if the job cannot be asked, and OSError.
    """
    job = _job_that_can_save(run_dir)
    request = CheckpointRequested(uuid4().hex[:8])
    answers: list[Answer] = []

    def listen(entry: object) -> None:
        if isinstance(entry, Answer) and entry.request == request.id:
            answers.append(entry)

    job.listener = listen
    _say(f"Asking job {job.name} for a checkpoint. {_activity(job)}")
    job.request(request)
    began = time.monotonic()
    hint = " A script that writes files of its own after its saves answers with its next one."
    while not job.wait(lambda: answers, PROGRESS_SECONDS):
        if why := _why_no_answer_comes(job):
            _say(f"No checkpoint: {why}. See `everstep status {run_dir}`.")
            return ExitCode.UNANSWERED
        waited = duration(time.monotonic() - began)
        _say(f"Waiting for the checkpoint ({waited}). {_activity(job)}{hint}")
        hint = ""

    answer = answers[0]
    if isinstance(answer, SaveRefusedEntry):
        _say(f"No checkpoint: {answer.reason.removesuffix('.')}. See `everstep status {run_dir}`.")
        return ExitCode.FAILED
    folder = answer.moved_to or str(folder_of(job.config.checkpoint.location, answer.step + 1))
    _say(f"Iteration {answer.step + 1} is saved.")
    if answer.moved_to:
        _say(
            "WARNING: The checkpoint lacks files that the script writes beside its regular saves, "
            "so it was moved to where the job does not resume from it. Write such files in every "
            "call of save_checkpoint, or set megatron.stateless_saves if they hold no state."
        )
    elif retention := _retention(job.config):
        how = f"run `cp -al {shlex.quote(folder)} DESTINATION`, which makes hard links"
        _say(
            f"WARNING: With {retention}, a later save may delete this checkpoint. To keep it, "
            f"{'copy it with `msc sync`' if is_in_bucket(folder) else how}."
        )
    typer.echo(folder)
    return ExitCode.COMPLETED


def _job_that_can_save(run_dir: Path) -> RunningJob:
    existing = f"`everstep checkpoint ls {run_dir}` lists the checkpoints that it has saved."
    try:
        job = RunningJob(run_dir)
    except JobOver as over:
        raise ValueError(f"{over} {existing}") from None
    if _is_launcher_gone(job):
        raise ValueError(f"No job runs in {run_dir}: its launcher is gone. {existing}")
    if not job.stats.sees_steps:
        raise ValueError(
            f"The job in {run_dir} has no hooks, so only its script can save. "
            f"{job.stats.protection} {existing}"
        )
    _require_saves(job.config)
    return job


def _require_saves(config: RunConfig) -> None:
    if not config.checkpoint.is_on:
        raise ValueError("The job saves no checkpoints. Start it with --save and --save-interval.")


def _is_launcher_gone(job: RunningJob) -> bool:
    # A multi-node job takes no lock, so that may be from an earlier launch.
    return not job.config.store.endpoints and launcher_of(job.run_dir).is_alive is False


def _why_no_answer_comes(job: RunningJob) -> str:
    if job.is_over:
        return f"the job has ended ({job.stats.condition})"
    if _is_launcher_gone(job):
        return "the job's launcher is gone"
    # A job is silent during a long save too.
    limit = job.config.checkpoint.timeout_seconds
    is_silent = status_now(job.stats, job.run_dir).condition is Condition.SILENT
    if is_silent and time.time() - job.stats.last_at > limit:  # noqa: TID251
        return f"the job has reported nothing for {duration(limit)} (checkpoint.timeout_seconds)"
    return ""


def _activity(job: RunningJob) -> str:
    if job.stats.condition in (Condition.STARTING, Condition.RECOVERING):
        return f"The job is {job.stats.condition}, and saves once it trains."
    return f"The job is in {job.step_name}."


def _retention(config: RunConfig) -> str:
    """Return the setting with which the job may delete older checkpoints, or ""."""
    flag = "--save-retain-interval"
    if any(word.partition("=")[0] == flag for word in config.script.arguments):
        return flag
    # The launcher does not learn whether a recipe sets it.
    return "most_recent_k or save_retain_interval in the recipe" if config.megatron.bridge else ""


def _say(text: str) -> None:
    typer.echo(text, err=True)

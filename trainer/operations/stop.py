"""`everstep stop` through the run directory, for a job whose store this user cannot access."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

from everstep.elastic.config.store import StoreConfig
from everstep.elastic.launch.requests import FOLDER
from everstep.elastic.launch.stored_job import ANSWER_SECONDS, CANNOT_SAVE, Unanswered, over_message
from everstep.elastic.protocol.messages import Stop, StopRequested
from everstep.elastic.run_files.job_stats import Condition
from everstep.elastic.run_files.run_dir import INPUTS, JOURNAL, Launcher, launcher_of
from everstep.trainer.operations.running_job import (
    LOOK_SECONDS,
    PROGRESS_SECONDS,
    JobOver,
    RunningJob,
)


def has_etcd_access(run: Path, store: StoreConfig, notify: Callable[[str], None]) -> bool:
    """Return whether the job has an etcd whose key or password this user can read.

    Raises ValueError if they cannot, and `run` is a job file, which leaves no other way.
    """
    if not store.endpoints:
        return False
    from everstep.elastic.store.etcd_access import read_access

    try:
        read_access(store)
    except ValueError as error:
        if run.is_file() and not run.with_name(JOURNAL).exists():
            raise ValueError(f"{error} Or give the job's run directory.") from None
        notify(f"{error} The run directory is used instead, which frees no job name in etcd.")
        return False
    return True


def stop_through_directory(
    run: Path, notify: Callable[[str], None], *, wait: bool, save: bool | None
) -> None:
    """Stop the job of a run directory, or of its config.yaml. `save` is None by default.

    Raises ValueError if there is no such job, Unanswered if it does not end, and OSError.
    """
    if run.is_file() and run.name != INPUTS[0]:
        raise ValueError(
            f"{run} has no store.endpoints, so it does not say where the job runs. Give the job's "
            "run directory instead."
        )
    run_dir = run.parent if run.is_file() else run
    try:
        job = RunningJob(run_dir)
    except JobOver as over:
        if (launcher := launcher_of(run_dir)).is_alive:
            raise Unanswered(
                f"The job's launcher ({launcher.name}) is just starting or exiting, and takes no "
                "requests. Try again in a moment, or send it SIGTERM."
            ) from None
        notify(f"The job in {run_dir} has already ended ({over.condition}).")
        return
    launcher = launcher_of(run_dir)
    if job.config.store.endpoints and not launcher.is_alive:
        # A multi-node job takes no lock, so that may be from an earlier launch.
        launcher = Launcher()
    if launcher.is_alive is False:
        raise ValueError(f"No job runs in {run_dir}: its launcher ({launcher.name}) is gone.")
    has_hooks = job.stats.sees_steps
    if save is not False and not has_hooks:
        notify(CANNOT_SAVE)
    try:
        job.request(StopRequested.by_command(save=save))
    except PermissionError:
        raise ValueError(
            f"This user may not write {run_dir / FOLDER}. Ask the job's owner to stop it, or to "
            "allow that with chmod g+w."
        ) from None
    except ValueError:
        if not job.is_over:
            raise _unanswered(launcher) from None
    action = "save and end" if has_hooks and save is not False else "end"
    notify(f"Asked job {job.name} to {action}.")
    if not wait:
        return
    _await_end(job, launcher, notify)
    notify(over_message(job.name, Stop(job.stats.reason, job.stats.condition)))
    # Without hooks, nobody has seen whether the command saved.
    if has_hooks and save and job.stats.condition not in (Condition.SAVED, Condition.COMPLETED):
        notify("The job saved no checkpoint.")


def _await_end(job: RunningJob, launcher: Launcher, notify: Callable[[str], None]) -> None:
    """Wait until the job has ended, and its launcher has freed the run directory for the next."""
    seconds = ANSWER_SECONDS + job.config.checkpoint.grace_seconds
    began = told = time.monotonic()
    while True:
        # A script may launch the job again at once, and that launcher is not the one to wait for.
        is_gone = launcher_of(job.run_dir) != launcher
        is_over = job.is_over or job.wait(lambda: job.is_over, 0.0)
        if is_over and (is_gone or not launcher.is_alive):
            return
        now = time.monotonic()
        if now - began > seconds:
            raise _unanswered(launcher)
        if now - told > PROGRESS_SECONDS:
            notify(f"Waiting for the job to end ({now - began:.0f} s of at most {seconds:.0f} s).")
            told = now
        time.sleep(LOOK_SECONDS)


def _unanswered(launcher: Launcher) -> Unanswered:
    if launcher == Launcher():
        return Unanswered("The job has not ended. If it still runs, have its scheduler cancel it.")
    return Unanswered(
        f"The job has not ended. If its launcher ({launcher.name}) still runs, send it SIGTERM."
    )

"""``everstep run``, which runs a whole job on this machine."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NoReturn

import typer

from everstep.elastic.run_files.output import last_line, say
from everstep.trainer.cli.options import (
    ConfigFile,
    FaultsFile,
    Overrides,
    refusing,
    run_dir_path,
)
from everstep.trainer.launch.exit_codes import ExitCode, outcome_line

if TYPE_CHECKING:
    from everstep.elastic.faults.schema import Fault
    from everstep.trainer.config.run import RunConfig


def run(
    config: ConfigFile,
    overrides: Overrides = None,
    faults: FaultsFile = None,
    run_dir: Annotated[
        Path | None,
        typer.Option(
            parser=run_dir_path,
            help="The directory for the run's logs and other files. The default is runs/JOB-TIME.",
            show_default=False,
        ),
    ] = None,
    new: Annotated[
        bool,
        typer.Option(
            "--new",
            help="Refuse to start if the run directory or the checkpoint location already has a "
            "run.",
        ),
    ] = False,
) -> None:
    """Run a job file on this machine, with one worker process per GPU.

    For example: `everstep run job.yaml --run-dir runs/mine`. `everstep megatron --dry-run` prints
    the job file of a script.

    If `--run-dir` already has a run, the job resumes, no matter how the run ended.

    On Ctrl-C, SIGTERM, SIGUSR1 or SIGUSR2, the job saves within checkpoint.grace_seconds, and ends.
    A second Ctrl-C ends it at once. Closing the terminal does not end the job.

    The exit code is 0 if the job completed, 2 if it was refused, 3 if it halted, and 4 if it
    failed. A job that was stopped early exits with 18 if it saved a checkpoint, and with 130
    otherwise.
    """
    from everstep.elastic.launch.start_watch import StartWatch
    from everstep.trainer.launch.reading.early_settings import given_settings, retry_seconds
    from everstep.trainer.launch.reading.read_job import read_job
    from everstep.trainer.launch.recorded_command import remember
    from everstep.trainer.launch.starting.head_start import importing_ahead_for_file

    overrides = overrides or []
    remember("run", [str(config)], overrides, faults)
    watch = StartWatch([run_dir or Path(), config.parent], retry_seconds(given_settings(overrides)))
    with refusing(ValueError, OSError):
        settings = watch.outlast(lambda: given_settings(overrides, config))
    with importing_ahead_for_file(settings, run_dir):
        with refusing(ValueError, OSError):
            loaded, injected = watch.outlast(lambda: read_job(config, overrides, faults, run_dir))
        run_and_exit(loaded, injected, run_dir, new=new)


def run_and_exit(
    loaded: RunConfig,
    injected: tuple[Fault, ...],
    run_dir: Path | None,
    *,
    new: bool = False,
    follow_save: Callable[[str], None] | None = None,
) -> NoReturn:
    """Run a job on this machine, print how it ended, and exit with the outcome's exit code."""
    from everstep.trainer.config.file import ConfigError
    from everstep.trainer.launch.starting.local import run_job
    from everstep.trainer.launch.starting.prepare import RunRefused

    with refusing(RunRefused, ConfigError):
        ended, loaded, target = run_job(loaded, injected, run_dir, new=new, follow_save=follow_save)
    skipped = ended.summary.get("skipped_updates", 0)
    warning = (
        f" WARNING: {skipped} updates were skipped because the loss or the gradients were not "
        "finite."
    )
    code = ExitCode.of(ended.outcome)
    outcome = outcome_line(ended.outcome, ended.reason) + (warning if skipped else "")
    typer.echo(last_line(f"{outcome} The run's files are in {target}.", code))
    if ended.outcome != "completed" and loaded.checkpoint.is_on:
        changes = []
        if run_dir is None:
            changes.append(f" with --run-dir {target}")
        if new:
            changes.append(" without --new")
        say(f"To resume the run, repeat the command{' and'.join(changes)}.")
    raise typer.Exit(code)

"""``everstep logs``, which prints Megatron's log across recoveries."""

from __future__ import annotations

import select
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated

import typer

from everstep.elastic.run_files.output import STDOUT
from everstep.trainer.cli.options import ExistingRun, refuse, refusing
from everstep.trainer.launch.exit_codes import ExitCode

POLL_SECONDS = 0.5
LINES_PER_FLUSH = 1000


def logs(
    run_dir: ExistingRun,
    follow: Annotated[
        bool,
        typer.Option(
            "--follow",
            "-f",
            help="Begin at the latest launch, and keep printing new lines until the job ends or "
            "exits to be requeued.",
        ),
    ] = False,
    rank: Annotated[
        int | None,
        typer.Option(
            min=0,
            help="Print everything that this global rank has printed, on whichever GPU it ran.",
        ),
    ] = None,
    host: Annotated[
        str | None,
        typer.Option(
            help="Print everything that the ranks on this host have printed, with the rank before "
            "each line. Give its host name, or a node such as `node3`.",
        ),
    ] = None,
    error: Annotated[
        bool,
        typer.Option(
            "--error",
            help="Print only the first error of the last failure, with its traceback and its file.",
        ),
    ] = False,
) -> None:
    """Print Megatron's log across recoveries and requeues, with everstep's events between.

    Megatron prints its setup on rank 0 and its iterations on the last rank, and a recovery may move
    both to other GPUs. This command follows them through the files in `RUN_DIR/logs`, and warns
    where one is missing. As in the job's output, the setup is not repeated after a recovery, and
    iterations that ran twice appear twice.

    everstep's lines begin with `everstep:`. In a run of version 0.8 or earlier, they are placed by
    Megatron's timestamps, so set TZ if the job had another time zone.

    The exit code is 0 however the job has ended, 2 if the command was refused, and 130 after
    Ctrl-C.
    """
    from everstep.trainer.views.last_error import last_error
    from everstep.trainer.views.log_sources import Choice, check_choice
    from everstep.trainer.views.run_log import followed, whole

    if rank is not None and host is not None:
        refuse("--rank and --host cannot be combined. Give one of them.")
    if error and (follow or rank is not None or host is not None):
        refuse("--error finds the rank itself, and takes no --follow, --rank or --host.")
    choice = Choice(rank, host)
    try:
        with refusing(ValueError, OSError):
            if not (follow and _is_being_launched(run_dir)):
                _check_run(run_dir)
                check_choice(run_dir, choice)
            if error:
                _print(last_error(run_dir))
            elif follow:
                _print(followed(run_dir, choice, lambda: _flush(POLL_SECONDS)))
            else:
                _print(whole(run_dir, choice))
    except KeyboardInterrupt:
        raise typer.Exit(ExitCode.INTERRUPTED) from None


def _is_being_launched(run_dir: Path) -> bool:
    from everstep.elastic.run_files.run_dir import JOURNAL, launcher_of

    return not (run_dir / JOURNAL).exists() and bool(launcher_of(run_dir).is_alive)


def _check_run(run_dir: Path) -> None:
    """Raise ValueError if the directory has no run, with the reason if a start has left one."""
    from everstep.elastic.run_files.not_started import why_not_started
    from everstep.elastic.run_files.run_dir import JOURNAL
    from everstep.trainer.views.status import open_run

    why = why_not_started(run_dir)
    if why and not (run_dir / JOURNAL).exists():
        raise ValueError(f"The job has never started, so it has no log. {why}")
    open_run(run_dir)


def _print(texts: Iterable[str]) -> None:
    for number, text in enumerate(texts, 1):
        sys.stdout.write(f"{text}\n")
        if number % LINES_PER_FLUSH == 0:
            _flush()
    sys.stdout.flush()


def _flush(wait_seconds: float = 0.0) -> None:
    """Flush the output and wait. Exit as soon as its reader has left, as `head` does."""
    sys.stdout.flush()
    # The program's streams drop what they cannot write, so no error would say so.
    closed = select.poll()
    closed.register(STDOUT, select.POLLERR | select.POLLHUP)
    if closed.poll(1000 * wait_seconds):
        raise typer.Exit

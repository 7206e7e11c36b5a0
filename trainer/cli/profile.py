"""`everstep profile`: have ranks of a running job record a trace, and say where it is."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Annotated

import typer

from everstep.trainer.cli.options import refusing
from everstep.trainer.launch.exit_codes import ExitCode

MOST_STEPS = 50
"""A trace is held in memory, and grows by up to hundreds of megabytes with each step."""


def profile(
    run_dir: Annotated[
        Path, typer.Argument(help="Directory of a running job.", show_default=False)
    ],
    steps: Annotated[int, typer.Option(min=1, max=MOST_STEPS, help="Steps to record.")] = 3,
    rank: Annotated[
        list[str] | None,
        typer.Option(
            metavar="RANKS",
            help="Global ranks, as 4, 0,4, 0-7 or all; may be repeated.",
            show_default="0",
        ),
    ] = None,
    timeout: Annotated[
        float | None, typer.Option(min=0, metavar="SECONDS", help="Stop waiting then.")
    ] = None,
) -> None:
    """Record a torch profiler trace of the next steps of a running job, on either loop.

    Each rank writes its CPU operators and CUDA kernels to a file under RUN_DIR/logs, which Perfetto
    opens. The losses do not change. Training pauses while torch exports the trace, and that takes
    longer with more steps.

    Exit codes: 0 all traces are written; 2 refused; 4 a rank has no trace, as after a failure; 6
    the job ended or fell silent first, or the timeout is over.
    """
    from everstep.trainer.operations.profile import ProfileProgress, profile_request
    from everstep.trainer.operations.running_job import RunningJob

    try:
        with refusing(ValueError, OSError):
            job = RunningJob(run_dir)
            following = ProfileProgress(job, math.inf if timeout is None else timeout)
            following.wait(lambda: job.figures.phase == "running" and job.figures.line)
            following.ask(profile_request(job, rank or ["0"], steps))
    except KeyboardInterrupt:
        typer.echo(f"ranks that have the request still write to {run_dir / 'logs'}", err=True)
        raise typer.Exit(ExitCode.INTERRUPTED) from None
    raise typer.Exit(following.conclude())

"""`everstep scale`: ask a running job for another number of replicas, and follow what it does."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Annotated
from uuid import uuid4

import typer

from everstep.trainer.cli.options import Overrides, load_job, refuse, refusing
from everstep.trainer.launch.exit_codes import ExitCode


def scale(
    run: Annotated[
        Path,
        typer.Argument(
            help="Directory of the run, or a job file with store.endpoints.", show_default=False
        ),
    ],
    replicas: Annotated[
        str,
        typer.Option(
            metavar="NUMBER|auto",
            help="Data-parallel replicas (DP x CP), within parallel.min_replicas and "
            "parallel.max_replicas. auto: as many as the job's nodes hold.",
            show_default=False,
        ),
    ],
    reason: Annotated[
        str, typer.Option(help="Why, for the journal.", show_default=False)
    ] = "a user asked for it",
    wait: Annotated[
        bool, typer.Option("--wait/--no-wait", help="Wait until the job trains at that size.")
    ] = True,
    timeout: Annotated[
        float | None,
        typer.Option(min=0, metavar="SECONDS", help="Stop waiting then; the request stays."),
    ] = None,
    overrides: Overrides = None,
) -> None:
    """Change the number of replicas of a running job, with the same global batch.

    The job pauses between two steps, and loses none. To grow it needs nodes: on one machine its
    launcher starts them, and on many hosts you start `everstep agent` there. When it shrinks, it
    moves onto the fewest nodes, and the others are named as free.

    Exit codes: 0 the job has that size, or has accepted with `--no-wait` or auto; 2 refused, and
    nothing changed; 4 it could not train at that size, and returns to the one before; 6 it did not
    get there before the timeout, its end, or another request.
    """
    from everstep.elastic.protocol.messages import ScaleRequested
    from everstep.trainer.operations.scale import (
        ScaleProgress,
        scale_through_directory,
        scale_through_store,
    )

    if replicas != "auto" and not (replicas.isdecimal() and 0 < int(replicas) < 10**9):
        refuse(f"--replicas {replicas}: give a number of replicas from 1 on, or auto")
    if overrides and not run.is_file():
        refuse("--set is for a job file, and a run's directory has its settings; leave it out")
    request = ScaleRequested(uuid4().hex[:8], 0 if replicas == "auto" else int(replicas), reason)
    answers = ScaleProgress(request, wait, math.inf if timeout is None else timeout)
    try:
        with refusing(ValueError, RuntimeError, OSError):
            if run.is_file():
                scale_through_store(load_job(run, overrides or [], None)[0], answers)
            else:
                scale_through_directory(run, answers)
    except KeyboardInterrupt:
        typer.echo(f"a request that the job has taken stays; see everstep status {run}", err=True)
        raise typer.Exit(ExitCode.INTERRUPTED) from None
    raise typer.Exit(answers.code or ExitCode.COMPLETED)

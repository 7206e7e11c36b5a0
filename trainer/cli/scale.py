"""``everstep scale``, which changes the number of replicas of a running job."""

from __future__ import annotations

import math
from typing import Annotated
from uuid import uuid4

import typer

from everstep.trainer.cli.options import (
    Overrides,
    RunOrJobFile,
    load_running_job,
    refuse,
    refusing,
)
from everstep.trainer.launch.exit_codes import ExitCode


def scale(
    run: RunOrJobFile,
    replicas: Annotated[
        str,
        typer.Option(
            metavar="NUMBER|auto",
            help="The new number of replicas (DP x CP), from parallel.min_replicas to "
            "parallel.max_replicas. `auto` means as many as fit on the job's nodes.",
            show_default=False,
        ),
    ],
    reason: Annotated[
        str, typer.Option(help="The reason to record in the job's journal.", show_default=False)
    ] = "a user asked for it",
    wait: Annotated[
        bool, typer.Option("--wait/--no-wait", help="Wait until the job trains at the new size.")
    ] = True,
    timeout: Annotated[
        float | None,
        typer.Option(
            min=0,
            metavar="SECONDS",
            help="Stop waiting after this time. The request stays in effect.",
        ),
    ] = None,
    overrides: Overrides = None,
) -> None:
    """Change the number of data-parallel replicas of a running job, keeping its global batch size.

    The job pauses between two iterations, and loses no work. To grow, it needs more nodes. On one
    machine its launcher starts them, and on a cluster you start `everstep agent` on each new node.
    When the job shrinks, it moves onto the fewest nodes, and the command lists the nodes that
    became free. Among equally healthy nodes, the job keeps those with the lowest numbers.

    The size must fit cluster.device_memory_bytes, and a non-colocated MIMO model cannot be scaled.
    The job grows onto its spares if necessary, and is `degraded` while it is below the requested
    size. If failures later spread it over more nodes than it needs, repeat the command.

    The request survives Ctrl-C, a timeout and a change of the leading controller, and ends with the
    job. The command warns if the new size leaves only one copy of the training state.

    The exit code is 0 if the job reached the size or, with `--no-wait` or `auto`, accepted the
    request. It is 2 if the request was refused, and 4 if the job could not train at that size and
    returns to its previous size. It is 6 if the timeout expired, the job ended or another request
    came first.
    """
    from everstep.elastic.protocol.messages import ScaleRequested
    from everstep.trainer.operations.scale import (
        ScaleProgress,
        scale_through_directory,
        scale_through_store,
    )

    if replicas != "auto" and not (replicas.isdecimal() and 0 < int(replicas) < 10**9):
        refuse(f"--replicas {replicas}: Give a positive number of replicas, or auto.")
    if overrides and not run.is_file():
        refuse("--set applies only to a job file, and not to a run directory. Remove it.")
    request = ScaleRequested(uuid4().hex[:8], 0 if replicas == "auto" else int(replicas), reason)
    progress = ScaleProgress(request, wait, math.inf if timeout is None else timeout)
    try:
        with refusing(ValueError, RuntimeError, OSError):
            if run.is_file():
                scale_through_store(load_running_job(run, overrides or []), progress)
            else:
                scale_through_directory(run, progress)
    except KeyboardInterrupt:
        typer.echo(
            "If the job has accepted the request, it stays in effect. See `everstep status "
            f"{run}`.",
            err=True,
        )
        raise typer.Exit(ExitCode.INTERRUPTED) from None
    raise typer.Exit(progress.code or ExitCode.COMPLETED)

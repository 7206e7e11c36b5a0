"""``everstep profile``, which records profiler traces of a running job."""

from __future__ import annotations

import math
from typing import Annotated

import typer

from everstep.trainer.cli.options import ExistingRun, refusing
from everstep.trainer.launch.exit_codes import ExitCode

MAX_STEPS = 50
"""The most steps of one profiler trace, which grows in memory by up to hundreds of megabytes per
step."""


def profile(
    run_dir: ExistingRun,
    steps: Annotated[
        int, typer.Option(min=1, max=MAX_STEPS, help="The number of iterations to record.")
    ] = 3,
    rank: Annotated[
        list[str] | None,
        typer.Option(
            metavar="RANKS",
            help="The global ranks to profile, such as `4`, `0,4`, `0-7` or `all`. You can repeat "
            "this option.",
            show_default="0",
        ),
    ] = None,
    timeout: Annotated[
        float | None,
        typer.Option(
            min=0,
            metavar="SECONDS",
            help="Stop waiting after this time. The ranks still write their traces.",
        ),
    ] = None,
) -> None:
    """Record a torch profiler trace of the next iterations of a running job.

    Each rank writes its CPU operators and CUDA kernels to
    `RUN_DIR/logs/profile-STEP-ID/rank-N.pt.trace.json.gz`, which Perfetto opens. If the hosts do
    not share the run directory, run the command on the leading controller's host. It prints
    HOST:PATH for traces on other hosts.

    STEP and torch's labels count from 0, so `ProfilerStep#20` is iteration 21.

    Profiling does not change the losses. Training pauses while torch exports the trace, which may
    take health.progress_initial_seconds per three iterations before the rank counts as hung.
    Straggler detection ignores the profiled iterations, and hang detection is more lenient for up
    to 64 more.

    The exit code is 0 if all traces were written, and 2 if the command was refused. It is 4 if a
    rank has no trace, for example after a failure or because the script profiles that rank itself.
    It is 6 if the job ended or fell silent first, or the timeout expired.
    """
    from everstep.trainer.operations.profile import ProfileProgress, profile_request
    from everstep.trainer.operations.running_job import RunningJob

    try:
        with refusing(ValueError, OSError):
            job = RunningJob(run_dir)
            job.require_steps("profile")
            progress = ProfileProgress(job, math.inf if timeout is None else timeout)
            progress.wait(lambda: job.stats.phase == "running" and job.stats.line)
            progress.ask(profile_request(job, rank or ["0"], steps))
    except KeyboardInterrupt:
        typer.echo(
            f"Ranks that received the request will still write their traces to {run_dir / 'logs'}.",
            err=True,
        )
        raise typer.Exit(ExitCode.INTERRUPTED) from None
    raise typer.Exit(progress.conclude())

"""``everstep update``: new arguments or new code for a running job."""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any
from uuid import uuid4

import typer

from everstep.trainer.cli.exit_codes import ExitCode, refuse
from everstep.trainer.cli.options import refusing

EXIT_CODES = {
    "update_applied": ExitCode.COMPLETED,
    "update_skipped": ExitCode.COMPLETED,
    "update_refused": ExitCode.REFUSED,
    "update_reverted": ExitCode.FAILED,
}


def update(
    run_dir: Annotated[Path, typer.Argument(help="Directory of the run.", show_default=False)],
    arguments: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[-- FLAGS]",
            help="Flags of the script. Each is added, or replaces the flag of the same name.",
            show_default=False,
        ),
    ] = None,
    overrides: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="KEY=VALUE",
            help="Change script.path, parallel.min_replicas, megatron.damaged_replicas or "
            "megatron.network_gbps.",
        ),
    ] = None,
    replace: Annotated[
        bool, typer.Option("--replace", help="FLAGS are the whole command line of the script.")
    ] = False,
    keep_code: Annotated[
        bool, typer.Option("--keep-code", help="Ignore edits of the script and its modules.")
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Check the update and show it, but change nothing.")
    ] = False,
) -> None:
    """Give a running job on Megatron's loop new flags or new code, between two steps.

    For example: `everstep update RUN -- --lr 1e-4`. The job also takes its script and modules as
    they are on the disk now. One worker checks the new command while the job trains. Then the ranks
    restart from memory. If one of the first three steps fails, the job returns to the old command
    and state.

    Exit codes: 0 applied or nothing to do, 2 refused, 4 the job returned to the old command or
    ended.
    """
    from everstep.elastic.protocol.updates import UpdateRequested
    from everstep.trainer.cli.running_job import RunningJob
    from everstep.trainer.cli.update_words import sentence_of

    request = UpdateRequested(
        uuid4().hex[:8], tuple(arguments or ()), replace, tuple(overrides or ()), keep_code, dry_run
    )
    codes: list[ExitCode] = []

    def show(event: str, fields: Mapping[str, Any]) -> None:
        if fields.get("id") == request.id and (sentence := sentence_of(event, fields)):
            typer.echo(sentence, err=bool(EXIT_CODES.get(event)))
            if event == "update_checked" and fields["changes"] and not dry_run:
                typer.echo("the ranks restart with it after their step, and try it")
            codes.extend([EXIT_CODES[event]] if event in EXIT_CODES else [])

    with refusing(ValueError, OSError):
        job = RunningJob(run_dir)
        if not job.config.on_megatron_loop:
            refuse(
                f"the job in {run_dir} runs everstep's own loop, and only Megatron's takes an "
                "update; stop the job, which saves a checkpoint, and start it with the change"
            )
        job.listener = show
        job.request(request)
    try:
        job.wait(lambda: codes, math.inf)
    except KeyboardInterrupt:
        typer.echo(f"the job continues with update {request.id}; its journal will tell", err=True)
        raise typer.Exit(ExitCode.INTERRUPTED) from None
    if not codes:
        typer.echo(f"the job ended ({job.figures.condition}) without the update", err=True)
    raise typer.Exit(codes[0] if codes else ExitCode.FAILED)

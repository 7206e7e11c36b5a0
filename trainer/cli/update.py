"""``everstep update``, which gives a running job new settings, arguments or code."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Annotated
from uuid import uuid4

import typer

from everstep.trainer.cli.options import refusing
from everstep.trainer.launch.exit_codes import ExitCode


def update(
    run_dir: Annotated[
        Path, typer.Argument(help="The directory of a running job.", show_default=False)
    ],
    arguments: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[-- FLAGS]",
            help="New flags for the script, on Megatron's loop. Each flag is added, or replaces "
            "the flag of the same name.",
            show_default=False,
        ),
    ] = None,
    overrides: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="KEY=VALUE",
            help="Change a setting. On everstep's loop, you can change data.path, data.blend, "
            "model.rotary_base, train.seq_length, train.global_batch_size, the settings of the "
            "learning-rate schedule, and the train.stages that have not begun. On Megatron's loop, "
            "you can change script.path, parallel.min_replicas, megatron.damaged_replicas, "
            "megatron.max_snapshot_overhead, megatron.network_gbps and train.batch_tolerance.",
        ),
    ] = None,
    file: Annotated[
        Path | None,
        typer.Option(
            "--file",
            help="Take the changes from this edited job file, on everstep's loop.",
            show_default=False,
        ),
    ] = None,
    replace: Annotated[
        bool, typer.Option("--replace", help="Replace the script's whole command line with FLAGS.")
    ] = False,
    keep_code: Annotated[
        bool,
        typer.Option(
            "--keep-code",
            help="Keep the job's current code, and ignore edits to the script and its modules.",
        ),
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Check and show the update, but do not apply it.")
    ] = False,
) -> None:
    """Change the learning rate, data blend or other settings of a running job, between two steps.

    One worker checks the change while the job trains. If the first steps with the change fail, the
    job returns to its old settings. A run that is stopped and resumed keeps its updates.

    On everstep's loop, run `everstep update RUN_DIR --set train.learning_rate=1e-4`. The change
    begins a new training stage at the next step, and no worker restarts.

    On Megatron's loop, run `everstep update RUN_DIR -- --lr 1e-4`. The job also picks up edits to
    its script and modules, and the command prints their diff. The check runs the new command on a
    CPU up to its call of `pretrain`. The ranks then restart from their snapshots in host memory.

    The exit code is 0 if the update was applied or changed nothing, 2 if it was refused, and 4 if
    the job reverted it or ended first.
    """
    from everstep.elastic.protocol.journal.entry import JournalEntry
    from everstep.elastic.protocol.journal.requests import (
        UpdateAppliedEntry,
        UpdateCheckedEntry,
        UpdateRefusedEntry,
        UpdateRevertedEntry,
        UpdateSkippedEntry,
    )
    from everstep.elastic.protocol.updates import UpdateRequested
    from everstep.trainer.operations.running_job import RunningJob
    from everstep.trainer.views.update_text import sentence_of

    id, settings = uuid4().hex[:8], tuple(overrides or ())
    codes: list[ExitCode] = []
    code_of: dict[type, ExitCode] = {
        UpdateAppliedEntry: ExitCode.COMPLETED,
        UpdateSkippedEntry: ExitCode.COMPLETED,
        UpdateRefusedEntry: ExitCode.REFUSED,
        UpdateRevertedEntry: ExitCode.FAILED,
    }

    def show(entry: object) -> None:
        if not isinstance(entry, JournalEntry) or getattr(entry, "id", None) != id:
            return
        if sentence := sentence_of(entry):
            code = code_of.get(type(entry))
            typer.echo(sentence, err=bool(code))
            if isinstance(entry, UpdateCheckedEntry) and not dry_run:
                does = "restart with" if job.loop.restarts_ranks else "switch to"
                typer.echo(
                    f"The ranks will {does} the update after their current step, and test it."
                )
            if code is not None:
                codes.append(code)

    with refusing(ValueError, OSError):
        job = RunningJob(run_dir)
        request = UpdateRequested(id, tuple(arguments or ()), replace, settings, keep_code, dry_run)
        request = job.loop.checked_update(request, file, run_dir)
        job.listener = show
        job.request(request)
    try:
        job.wait(lambda: codes, math.inf)
    except KeyboardInterrupt:
        typer.echo(
            f"The job continues with update {request.id}, and records the result in its journal.",
            err=True,
        )
        raise typer.Exit(ExitCode.INTERRUPTED) from None
    if not codes:
        typer.echo(f"The job ended ({job.stats.condition}) without the update.", err=True)
    raise typer.Exit(codes[0] if codes else ExitCode.FAILED)

"""``everstep update``: new settings, arguments or code for a running job."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Annotated
from uuid import uuid4

import typer

from everstep.trainer.cli.options import refuse, refusing
from everstep.trainer.launch.exit_codes import ExitCode


def update(
    run_dir: Annotated[Path, typer.Argument(help="Directory of the run.", show_default=False)],
    arguments: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[-- FLAGS]",
            help="On Megatron's loop, flags of the script. Each is added, or replaces the flag of "
            "the same name.",
            show_default=False,
        ),
    ] = None,
    overrides: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="KEY=VALUE",
            help="On everstep's loop: data.path, data.blend, model.rotary_base, train.seq_length, "
            "train.global_batch_size, a setting of the learning-rate schedule, or train.stages for "
            "the stages that have not begun. On Megatron's loop: script.path, "
            "parallel.min_replicas, megatron.damaged_replicas or megatron.network_gbps.",
        ),
    ] = None,
    file: Annotated[
        Path | None,
        typer.Option("--file", help="On everstep's loop, the edited job file.", show_default=False),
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
    """Give a running job a new learning rate, data blend or other change, between two steps.

    One worker checks the change while the job trains. If the first steps with it fail, the job
    returns to its old settings. A run that is stopped and resumed keeps its updates.

    On everstep's loop: `everstep update RUN --set train.learning_rate=1e-4`. The change becomes a
    new training stage from the next step on, and no worker restarts.

    On Megatron's loop: `everstep update RUN -- --lr 1e-4`. The job also takes its script and
    modules as they are on the disk now, and the ranks restart from memory.

    Exit codes: 0 applied or nothing to do, 2 refused, 4 the job returned to the old command or
    ended.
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
    from everstep.trainer.operations.update_file import overrides_of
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
                does = "restart with it" if job.config.on_megatron_loop else "switch to it"
                typer.echo(f"the ranks {does} after their step, and try it")
            if code is not None:
                codes.append(code)

    with refusing(ValueError, OSError):
        job = RunningJob(run_dir)
        if job.config.on_megatron_loop:
            if file is not None:
                refuse(
                    f"--file: the job in {run_dir} runs Megatron's loop; give its new flags, as in "
                    f"`everstep update {run_dir} -- --lr 1e-4`"
                )
        elif arguments or replace or keep_code or not (file or settings):
            refuse(
                f"the job in {run_dir} runs everstep's own loop, which takes settings, and neither "
                "a script's flags nor new code; give --file with the edited job file, or --set, as "
                f"in `everstep update {run_dir} --set train.learning_rate=1e-4`"
            )
        elif file is not None:
            settings, replace = overrides_of(file, settings, job.config), True
        request = UpdateRequested(id, tuple(arguments or ()), replace, settings, keep_code, dry_run)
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

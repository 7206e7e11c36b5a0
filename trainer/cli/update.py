"""``everstep update``, which gives a running job new settings, arguments or code."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated
from uuid import uuid4

import typer

from everstep.trainer.cli.options import ExistingRun, refusing
from everstep.trainer.config.frozen_notes import FROZEN


def update(
    run_dir: ExistingRun,
    arguments: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[-- FLAGS]",
            help="New flags for the script. Each flag is added, or replaces "
            "the flag of the same name.",
            show_default=False,
        ),
    ] = None,
    overrides: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="KEY=VALUE",
            help="Change script.path, parallel.min_replicas, megatron.damaged_replicas, "
            "megatron.max_snapshot_overhead, megatron.network_gbps and train.batch_tolerance.",
        ),
    ] = None,
    file: Annotated[
        Path | None,
        typer.Option(
            "--file",
            help="Take the changes from this edited job file.",
            rich_help_panel=FROZEN,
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
    """Change the learning rate, data blend or other settings of a running job.

    One worker checks the change while the job trains. If the first iterations with the change fail,
    the job returns to its old settings. A run that is stopped and resumed keeps its updates.

    For example: `everstep update RUN_DIR -- --lr 1e-4`. The job also picks up edits to its script
    and modules, and the command prints their diff. The check runs the new command on a CPU up to
    its call of `pretrain`. The ranks then restart from their snapshots in host memory.

    The exit code is 0 if the update was applied or changed nothing, 2 if it was refused, and 4 if
    the job reverted it or ended first.

    On the frozen loop, `--set` changes data.path, data.blend, model.rotary_base, train.seq_length,
    train.global_batch_size, the settings of the learning-rate schedule, and the train.stages that
    have not begun. That begins a new training stage at the next step, and no worker restarts.
    """
    from everstep.elastic.protocol.updates import UpdateRequested
    from everstep.trainer.operations.running_job import RunningJob
    from everstep.trainer.operations.update import update_job

    id = uuid4().hex[:8]
    settings = tuple(overrides or ())
    with refusing(ValueError, OSError):
        job = RunningJob(run_dir)
        request = UpdateRequested(id, tuple(arguments or ()), replace, settings, keep_code, dry_run)
        code = update_job(job, job.loop.checked_update(request, file, run_dir))
    raise typer.Exit(code)

"""``everstep checkpoint save``, and ``ls`` and ``verify``, which inspect stored checkpoints."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from everstep.trainer.cli.options import RunOrJobFile, load_running_job, refuse, refusing
from everstep.trainer.launch.exit_codes import ExitCode

app = typer.Typer(no_args_is_help=True, rich_markup_mode="markdown")

RunDirOrLocation = Annotated[
    str,
    typer.Argument(
        metavar="RUN_DIR_OR_LOCATION",
        help="A run directory, Megatron's --save directory, or one iteration in it.",
    ),
]


@app.command("save")
def save_checkpoint(run: RunOrJobFile) -> None:
    """Have a running job save a checkpoint at its next iteration, and print its path.

    The job trains on, with the same processes and losses. The command waits until the checkpoint is
    complete, also with `--async-save`. Only the path goes to standard output, as in
    `everstep checkpoint export "$(everstep checkpoint save RUN_DIR)" OUT`.

    A job that is starting or recovering saves once it trains, and a regular save that comes first
    answers the request too. The checkpoint is a persistent one, but Megatron's retention, such as
    `--save-retain-interval`, applies to it. Ctrl-C ends only the wait. The job needs `--save` and
    everstep's hooks, and you must be able to write its run directory.

    If the script is known to write files of its own after its regular saves, an extra checkpoint
    would lack them, so the command waits for the next regular one.

    The exit code is 0 if the checkpoint is complete, 2 if the request was refused, 4 if the save
    failed or the job ended first, and 6 if the job stopped answering.
    """
    from everstep.elastic.run_files.run_dir import JOURNAL
    from everstep.trainer.operations.save import run_dir_of, save_on_demand

    try:
        with refusing(ValueError, OSError):
            if run.is_file():
                is_in_run_dir = run.with_name(JOURNAL).exists()
                run = run.parent if is_in_run_dir else run_dir_of(load_running_job(run, []))
            raise typer.Exit(save_on_demand(run))
    except KeyboardInterrupt:
        typer.echo(
            "A job that has accepted the request still saves. `everstep checkpoint ls` will show "
            "the checkpoint.",
            err=True,
        )
        raise typer.Exit(ExitCode.INTERRUPTED) from None


@app.command("ls")
def list_checkpoints(where: RunDirOrLocation) -> None:
    """List checkpoints, newest first.

    For Megatron's `--save` directory or one `iter_N` in it, the command shows each checkpoint's
    iteration, size and format, and whether its save finished. `latest` marks the checkpoint that
    Megatron's tracker file names. Snapshots that everstep wrote to disk are listed too.
    """
    from everstep.trainer.tools.migration.checkpoint_list import HEADINGS, rows
    from everstep.trainer.views import megatron_checkpoints as megatron

    try:
        found = {location: rows(location) for location in _locations(where)}
        of_megatron = [megatron.row(saved) for saved in megatron.found_in(where) or ()]
    except (ValueError, ImportError, OSError) as error:
        refuse(str(error))
    if of_megatron:
        _print_table(megatron.HEADINGS, *of_megatron)
    for location, listed in found.items():
        if listed:
            if len(found) > 1:
                typer.echo(f"{location}:")
            _print_table(HEADINGS, *listed)
        elif not of_megatron:
            typer.echo(f"There is no checkpoint in {location}.", err=True)


def _print_table(*lines: tuple[str, ...]) -> None:
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    for line in lines:
        cells = (cell.ljust(width) for cell, width in zip(line, widths, strict=True))
        typer.echo("  ".join(cells).rstrip())


@app.command("verify")
def verify_checkpoints(where: RunDirOrLocation) -> None:
    """Read every byte of each checkpoint, and report any damage.

    In Megatron's `torch_dist`, `torch_dcp` and `fsdp_dtensor` checkpoints, the command finds
    missing or truncated files and changed bytes. It finds changes in `.metadata` only if Megatron
    saved with `--verify-integrity`. In Megatron's `torch` format, it does not notice a missing rank
    directory. In a snapshot, it finds every changed byte.

    The exit code is 0 if all checkpoints are intact, 1 if any is damaged, and 2 if the command was
    refused.
    """

    from everstep.trainer.tools.migration import checkpoint_list
    from everstep.trainer.views.megatron_checkpoints import found_in, verify_all

    try:
        locations = _locations(where)
        damaged = verify_all(found_in(where) or [], typer.echo)
        for location in locations:
            if len(locations) > 1:
                typer.echo(f"{location}:")
            damaged |= checkpoint_list.verify_all(location, typer.echo)
    except (ValueError, ImportError, OSError) as error:
        refuse(str(error))
    raise typer.Exit(ExitCode.DIFFERENT if damaged else ExitCode.COMPLETED)


def _locations(where: str) -> list[str]:
    from everstep.trainer.model.frozen_checkpoints import locations_of

    if "://" not in where and not Path(where).is_dir():
        refuse(f"{where} is not a directory. Give a run directory or a directory of checkpoints.")
    return locations_of(where)

"""``everstep checkpoint ls``, ``verify`` and ``rm``, which manage stored checkpoints."""

from __future__ import annotations

from typing import Annotated

import typer

from everstep.trainer.cli.options import refuse
from everstep.trainer.config.frozen_notes import FROZEN
from everstep.trainer.launch.exit_codes import ExitCode

app = typer.Typer(no_args_is_help=True, rich_markup_mode="markdown")

RunDirOrLocation = Annotated[
    str,
    typer.Argument(
        metavar="RUN_DIR_OR_LOCATION",
        help="A run directory, or a path or URL with checkpoints, such as Megatron's --save "
        "directory.",
    ),
]


@app.command("ls")
def list_checkpoints(where: RunDirOrLocation) -> None:
    """List checkpoints, newest first.

    For Megatron's `--save` directory or one `iter_N` in it, the command shows each checkpoint's
    iteration, size and format, and whether its save finished. `latest` marks the checkpoint that
    Megatron's tracker file names. Snapshots that everstep wrote to disk are listed too.

    On the frozen loop, a run directory's list includes the node-local checkpoints on this machine,
    and shows how much of each is on other nodes. A checkpoint without a manifest is a save that is
    in progress or was abandoned, and its job removes it.
    """
    from everstep.trainer.views import megatron_checkpoints as megatron
    from everstep.trainer.views.checkpoint_list import HEADINGS, locations_of, rows

    try:
        found = {location: rows(location) for location in locations_of(where)}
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
    from everstep.elastic.checkpoint.folder import folders
    from everstep.elastic.checkpoint.verify import verify
    from everstep.trainer.views.checkpoint_list import locations_of, missing_here
    from everstep.trainer.views.megatron_checkpoints import found_in, verify_all

    try:
        locations = locations_of(where)
        damaged = verify_all(found_in(where) or [], typer.echo)
        for location in locations:
            if len(locations) > 1:
                typer.echo(f"{location}:")
            for checkpoint in folders(location):
                damages = verify(location, checkpoint)
                state = "no manifest" if damages is None else "damaged" if damages else "sound"
                elsewhere = missing_here(location, checkpoint) if damages == () else None
                typer.echo(f"{checkpoint.folder}: {state}{f'; {elsewhere}' if elsewhere else ''}")
                for damage in damages or ():
                    typer.echo(str(damage))
                    damaged = True
    except (ValueError, ImportError, OSError) as error:
        refuse(str(error))
    raise typer.Exit(ExitCode.DIFFERENT if damaged else ExitCode.COMPLETED)


@app.command("rm", rich_help_panel=FROZEN)
def remove_checkpoints(
    where: RunDirOrLocation,
    names: Annotated[
        list[str],
        typer.Argument(
            metavar="CHECKPOINT",
            help="The names of the checkpoints, as `everstep checkpoint ls` prints them.",
        ),
    ],
) -> None:
    """Remove checkpoints or unfinished saves of everstep's loop.

    If one of the names does not exist, nothing is removed. The command never removes checkpoints or
    snapshots in Megatron's `--save` directory.
    """
    from everstep.elastic.checkpoint.folder import join, remove
    from everstep.trainer.views.checkpoint_list import chosen, locations_of
    from everstep.trainer.views.megatron_checkpoints import found_in

    try:
        locations = locations_of(where)
        for stored in found_in(where) or ():
            if stored.name in names:
                keep = (
                    " This checkpoint is the latest, so you should keep it."
                    if stored.is_newest
                    else ""
                )
                refuse(
                    f"{stored.folder} is in Megatron's --save directory, where everstep removes "
                    f"nothing. Use rm -r, or Megatron's --save-retain-interval.{keep}"
                )
        for location, checkpoint in chosen(locations, names):
            remove(location, checkpoint)
            path = checkpoint.folder if len(locations) == 1 else join(location, checkpoint.folder)
            typer.echo(f"Removed {path}.")
    except (ValueError, ImportError, OSError) as error:
        refuse(str(error))

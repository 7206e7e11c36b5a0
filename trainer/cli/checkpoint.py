"""``everstep checkpoint ls | verify | rm``: the checkpoints of a run, or of any location."""

from __future__ import annotations

from typing import Annotated

import typer

from everstep.trainer.cli.options import refuse
from everstep.trainer.launch.exit_codes import ExitCode

app = typer.Typer(no_args_is_help=True, rich_markup_mode="markdown")

RunDirOrLocation = Annotated[
    str,
    typer.Argument(
        metavar="RUN_DIR_OR_LOCATION",
        help="Directory of a run, or path or URL with checkpoints, such as Megatron's --save.",
    ),
]


@app.command("ls")
def list_checkpoints(where: RunDirOrLocation) -> None:
    """List checkpoints, newest first.

    What has no manifest is a save that is under way or was given up; its job removes it. Of
    Megatron's checkpoints, `latest` is the one that its tracker file names.
    """
    from everstep.trainer.views import megatron_checkpoints as megatron
    from everstep.trainer.views.checkpoint_list import HEADINGS, locations_of, rows

    try:
        found = {location: rows(location) for location in locations_of(where)}
        of_megatron = [megatron.row(each) for each in megatron.found_in(where) or ()]
    except (ValueError, ImportError, OSError) as error:
        refuse(str(error))
    if of_megatron:
        _print_table(megatron.HEADINGS, *of_megatron)
    for location, described in found.items():
        if described:
            if len(found) > 1:
                typer.echo(f"{location}:")
            _print_table(HEADINGS, *described)
        elif not of_megatron:
            typer.echo(f"no checkpoint in {location}", err=True)


def _print_table(*lines: tuple[str, ...]) -> None:
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    for line in lines:
        cells = (cell.ljust(width) for cell, width in zip(line, widths, strict=True))
        typer.echo("  ".join(cells).rstrip())


@app.command("verify")
def verify_checkpoints(where: RunDirOrLocation) -> None:
    """Read every byte of each checkpoint, and name what is not as it was written.

    Exit codes: 0 all are sound, 1 some are damaged, 2 refused.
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
            for each in folders(location):
                damages = verify(location, each)
                state = "no manifest" if damages is None else "damaged" if damages else "sound"
                elsewhere = missing_here(location, each) if damages == () else None
                typer.echo(f"{each.folder}: {state}{f'; {elsewhere}' if elsewhere else ''}")
                for damage in damages or ():
                    typer.echo(str(damage))
                    damaged = True
    except (ValueError, ImportError, OSError) as error:
        refuse(str(error))
    raise typer.Exit(ExitCode.DIFFERENT if damaged else ExitCode.COMPLETED)


@app.command("rm")
def remove_checkpoints(
    where: RunDirOrLocation,
    names: Annotated[
        list[str], typer.Argument(metavar="CHECKPOINT", help="Names, as `ls` prints them.")
    ],
) -> None:
    """Remove checkpoints, or what is left of saves. All names must exist, or nothing is removed.

    Megatron's checkpoints are yours, and everstep removes none of them.
    """
    from everstep.elastic.checkpoint.folder import join, remove
    from everstep.trainer.views.checkpoint_list import chosen, locations_of
    from everstep.trainer.views.megatron_checkpoints import found_in

    try:
        locations = locations_of(where)
        for stored in found_in(where) or ():
            if stored.name in names:
                keep = "; this one is the latest, so keep it" if stored.is_newest else ""
                refuse(
                    f"{stored.folder} belongs to Megatron's --save, where everstep removes "
                    f"nothing; use rm -r, or Megatron's --save-retain-interval{keep}"
                )
        for location, each in chosen(locations, names):
            remove(location, each)
            typer.echo(
                f"removed {each.folder if len(locations) == 1 else join(location, each.folder)}"
            )
    except (ValueError, ImportError, OSError) as error:
        refuse(str(error))

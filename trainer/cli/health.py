"""``everstep health check``: whether the devices of this host compute and copy as they should."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from everstep.trainer.cli.options import refuse
from everstep.trainer.views.console import console

app = typer.Typer(no_args_is_help=True, rich_markup_mode="markdown")


@app.callback()
def _health() -> None:
    """Check the devices of this host."""


@app.command()
def check(
    config: Annotated[
        Path | None,
        typer.Argument(help="Configuration of a job whose store has to answer too."),
    ] = None,
    long: Annotated[
        bool,
        typer.Option(
            "--long/--quick",
            help="Check for minutes, which also finds rare errors; or for seconds.",
        ),
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
    diagnostics: Annotated[
        int | None,
        typer.Option(
            min=1, max=4, metavar="LEVEL", help="Run dcgmi diag at this level too, if it is there."
        ),
    ] = None,
) -> None:
    """Check the products and the memory of each device of this host, and copies between them.

    Run it while no job uses the devices. Without accelerators the CPU is checked. The long form
    compares speeds, too, with the other devices and with its last passes. Exit codes: 0 well, 1
    something is slow, 2 something is wrong, 3 nothing could be tested.
    """
    import json
    from dataclasses import asdict

    from rich.table import Table

    from everstep.trainer.burn_in.findings import Finding
    from everstep.trainer.config.file import ConfigError, load
    from everstep.trainer.operations.node_checks import (
        check_node,
        check_store,
        compare_speeds,
        diagnose,
        exit_code,
    )

    found: list[Finding] = []

    def add(finding: Finding) -> None:
        found.append(finding)
        if not as_json:
            typer.echo(f"{finding.check}, {finding.device}: {finding.outcome}", err=True)

    if config is not None:
        try:
            add(check_store(load(config, []).store))
        except ConfigError as error:
            refuse(str(error))
    for finding in check_node("long" if long else "quick"):
        add(finding)
    if diagnostics is not None:
        add(diagnose(diagnostics))
    if long:
        found = compare_speeds(found)
    code = exit_code(found)
    if as_json:
        typer.echo(json.dumps({"exit_code": code, "findings": [asdict(each) for each in found]}))
    else:
        table = Table("check", "device", "outcome", "detail")
        for each in found:
            table.add_row(each.check, each.device, each.outcome, each.detail)
        console().print(table)
    raise typer.Exit(code)

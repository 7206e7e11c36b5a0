"""The demo: a job with failures beside the same job without, and what the failures cost.

Both runs consume the same samples, so their losses differ only by rounding, as other layouts add
the same numbers in another order. Any other difference is a bug in everstep.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import typer
from rich.table import Column, Table

from everstep.elastic.faults.schema import Fault
from everstep.elastic.run_files.lines import read_summary
from everstep.elastic.run_files.run_dir import CHECKPOINTS
from everstep.trainer.cli.exit_codes import ExitCode
from everstep.trainer.cli.launch import run_job
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.prepare import Existing
from everstep.trainer.views.compare import Comparison, compare_runs
from everstep.trainer.views.console import console

TOLERANCE = {"float64": 1e-9, "float32": 1e-4, "bfloat16": 5e-2, "float16": 1e-2}
"""Largest loss difference between the runs that rounding explains, by dtype."""


def run_demo(config: RunConfig, faults: tuple[Fault, ...], runs: Path) -> ExitCode:
    """Run the job with the `faults` and without, and print how the runs compare.

    Their directories are `runs`/demo and `runs`/demo-reference, which are replaced. Raises
    RunRefused if a run cannot start.
    """
    broken, reference = runs / "demo", runs / "demo-reference"
    # Each in its own directory: the second one must not go on from the first one's.
    checkpoint = config.checkpoint.model_copy(update={"location": CHECKPOINTS})
    train = config.train
    if "weights_digest_every" not in train.model_fields_set:
        train = train.model_copy(update={"weights_digest_every": 1})
    config = config.model_copy(update={"checkpoint": checkpoint, "train": train})
    for run_dir, given in ((broken, faults), (reference, ())):
        ended = run_job(config, given, run_dir, run_dir.name, existing=Existing.REPLACE)
        if ended.outcome != "completed":
            typer.echo(f"{run_dir.name} {ended.outcome}: {ended.reason}", err=True)
            return ExitCode.of(ended.outcome)
    comparison = compare_runs(broken, reference, TOLERANCE[config.train.dtype])
    summary = read_summary(broken)
    console().print(recovery_table(summary, comparison))
    typer.echo(f"files are in {broken} and {reference}")
    if not comparison.equal or summary["lost_steps"] or summary["replicas_bitwise_equal"] is False:
        typer.echo("the failure changed the job: that is a bug", err=True)
        return ExitCode.DIFFERENT
    return ExitCode.COMPLETED


def recovery_table(summary: Mapping[str, Any], comparison: Comparison) -> Table:
    """Figures of a run with failures, beside a run of the same job without."""
    table = Table(
        "",
        Column("figure", justify="right"),
        title="with the failure, against the run without",
        title_justify="left",
    )
    for failure in summary["failures"]:
        seconds = failure["recover_seconds"]
        table.add_row(
            f"{failure['device']} {failure['kind']} in step {failure['at_step']}: "
            f"{failure['action']}, fault to next committed step",
            f"{seconds:.2f} s" if seconds is not None else "-",
        )
    table.add_row("steps committed", str(summary["committed_steps"]))
    table.add_row("committed steps lost", str(summary["lost_steps"]))
    table.add_row("steps redone", str(summary["redone_steps"]))
    table.add_row("largest loss difference", f"{comparison.max_loss_difference:.1e}")
    same = comparison.first_sample_step is None
    table.add_row("same samples in every step", "yes" if same else "no")
    equal = summary["replicas_bitwise_equal"]
    words = {True: "yes", False: "no", None: "not computed"}
    table.add_row("replicas bitwise equal after every step", words[equal])
    return table

"""``everstep demo``, which runs a job with and without failures and compares the two runs.

Both runs consume the same samples, so their losses differ only by rounding, because different
layouts add the same numbers in a different order. Any other difference is a bug in everstep.
"""

from __future__ import annotations

from pathlib import Path

import typer

from everstep.elastic.faults.schema import Fault
from everstep.elastic.run_files.lines import read_summary
from everstep.elastic.run_files.run_dir import CHECKPOINTS
from everstep.trainer.config.run import RunConfig
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.launch.local import run_job
from everstep.trainer.launch.process_role import Existing
from everstep.trainer.own_loop.views.demo_table import recovery_table
from everstep.trainer.views.compare import compare_runs
from everstep.trainer.views.console import console

TOLERANCE = {"float64": 1e-9, "float32": 1e-4, "bfloat16": 5e-2, "float16": 1e-2}
"""The largest loss difference between the runs that rounding explains, by dtype."""


def run_demo(config: RunConfig, faults: tuple[Fault, ...], runs: Path) -> ExitCode:
    """Run the job with the `faults` and without, and print how the runs compare.

    Their directories are `runs`/demo and `runs`/demo-reference, which are replaced. Raises
    RunRefused if a run cannot start.
    """
    broken, reference = runs / "demo", runs / "demo-reference"
    # Each run saves in its own directory, so that the second does not resume from the first.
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
    typer.echo(f"The runs' files are in {broken} and {reference}.")
    if not comparison.equal or summary["lost_steps"] or summary["replicas_bitwise_equal"] is False:
        typer.echo("The failure changed the training result. This is a bug in everstep.", err=True)
        return ExitCode.DIFFERENT
    return ExitCode.COMPLETED

"""``everstep run``: a whole job on this machine."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from everstep.trainer.cli.options import (
    ConfigFile,
    FaultsFile,
    NewStage,
    Overrides,
    load_job,
    refuse,
    run_dir_or_new,
    with_new_stage,
)
from everstep.trainer.launch.exit_codes import ExitCode


def run(
    config: ConfigFile,
    overrides: Overrides = None,
    faults: FaultsFile = None,
    run_dir: Annotated[
        Path | None,
        typer.Option(help="Where the run's files go; default runs/JOB-TIME.", show_default=False),
    ] = None,
    from_step: Annotated[
        int | None,
        typer.Option(
            metavar="STEP",
            help="Go back to the checkpoint of this step; `everstep checkpoint ls` lists them. "
            "The same command goes back only once.",
        ),
    ] = None,
    new: Annotated[
        bool, typer.Option("--new", help="Refuse a directory or a location that has a run already.")
    ] = False,
    new_stage: NewStage = False,
) -> None:
    """Run a job on this machine: controller, one agent per node, one worker process per device.

    For example: `everstep run job.yaml --set train.steps=200 --run-dir runs/mine`

    With a `--run-dir` that has a run already, the job resumes from its newest checkpoint, however
    it ended. Settings that leave its steps so far as they were may change. Other data, another
    batch size or another learning rate are shown as a new stage, which `--new-stage` confirms.

    Ctrl-C, SIGTERM, SIGUSR1 and SIGUSR2 end the job, but first it finishes the step and saves a
    checkpoint, which may take checkpoint.grace_seconds; a second one ends it at once. Closing the
    terminal does not end it. Exit codes: 0 completed, 2 refused, 3 halted, 4 failed, 18 saved
    before the end, 130 interrupted without that.
    """
    from everstep.trainer.launch.local import run_job
    from everstep.trainer.launch.prepare import Existing, RunRefused
    from everstep.trainer.launch.script_job_file import with_arguments
    from everstep.trainer.launch.written_job import Use

    back = [] if from_step is None else [f"checkpoint.from_step={from_step}"]
    use = Use(trains=True, run_dir=run_dir)
    loaded, injected = load_job(config, [*with_new_stage(overrides, new_stage), *back], faults, use)
    existing = Existing.REFUSE if new else Existing.GO_ON
    try:
        with run_dir_or_new(run_dir, loaded.job) as target:
            ended = run_job(loaded, injected, target, loaded.job, existing=existing)
    except RunRefused as error:
        refuse(with_arguments(str(error)) if loaded.adapts_megatron_script else str(error))
    skipped = ended.summary.get("skipped_updates", 0)
    warning = f"; WARNING: {skipped} updates were skipped, as loss or gradients were not finite"
    typer.echo(
        f"{ended.outcome}: {ended.reason}{warning if skipped else ''}; files are in {target}"
    )
    if ended.outcome != "completed" and loaded.checkpoint.is_on:
        without = " and without --new" if new else ""
        typer.echo(f"to resume it, call the same command with --run-dir {target}{without}")
    raise typer.Exit(ExitCode.of(ended.outcome))

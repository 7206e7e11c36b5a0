"""``everstep plan`` and ``everstep model check``, which analyze a job without running it."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from everstep.trainer.cli.options import ConfigFile, Overrides, load_job, refuse, refusing
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.views.console import console


def plan(
    config: ConfigFile,
    failures: Annotated[
        list[str] | None,
        typer.Option(
            "--fail",
            metavar="SLOT|DEVICE",
            help="What is lost; repeat it for more. 1.2 is slot 2 of replica 1, both counted from "
            "0, in all its pipeline stages; node0/5 is device 5 of node 0.",
        ),
    ] = None,
    lose: Annotated[
        int | None, typer.Option(min=1, help="Lose so many devices at random instead.")
    ] = None,
    seeds: Annotated[int, typer.Option(min=1, help="Draws for --lose.")] = 20,
    overrides: Overrides = None,
    svg: Annotated[Path | None, typer.Option(help="Draw it too, into this file.")] = None,
    gpu_memory: Annotated[
        float | None,
        typer.Option(
            min=1e-6,
            max=1e6,
            metavar="GB",
            help="All memory of one GPU. The state and activations of each training stage are "
            "checked against it.",
            show_default="80, and only warn",
        ),
    ] = None,
) -> None:
    """Show what losing slots would do, before it happens: owners, moves, batch split, throughput.

    With train.stages or --gpu-memory, also list the training stages and check the memory of each.

    Exit codes: 0, 2 refused, 3 the job would halt, wait for GPUs, or exceed --gpu-memory.
    """
    from everstep.elastic.planning.forecast import Plans, failed_places, forecast
    from everstep.elastic.protocol.plan import NoPlan
    from everstep.trainer.launch.written_job import Use
    from everstep.trainer.model.job_shape import cluster_devices, element_bytes, job_shape
    from everstep.trainer.model.metadata import model_metadata
    from everstep.trainer.views.plan_ep_groups import ep_group_figures
    from everstep.trainer.views.plan_failure_costs import random_losses, what_would_help
    from everstep.trainer.views.plan_megatron import forecast_losses
    from everstep.trainer.views.plan_stages import stage_report
    from everstep.trainer.views.plan_svg import draw
    from everstep.trainer.views.plan_text import render

    loaded, _ = load_job(config, overrides or [], None, Use(option="--svg" if svg else ""))
    with refusing(ValueError):
        shape, devices = job_shape(loaded), cluster_devices(loaded)
    if gpu_memory and (loaded.on_megatron_loop or lose):
        refuse("--gpu-memory works only on everstep's loop, and without --lose; leave it out")
    if lose is not None:
        if failures or svg:
            refuse("--lose draws what is lost; leave it out for --fail and --svg")
        if lose >= shape.workers:
            refuse(f"--lose {lose}: the job has {shape.workers} devices in slots; lose fewer")
    try:
        places = failed_places(failures or [], shape, devices)
    except ValueError as error:
        refuse(f"--fail {error}")
    if loaded.on_megatron_loop:
        if svg is not None:
            refuse("--svg draws how shards move, and none do on Megatron's loop; leave it out")
        shown, trains_on = forecast_losses(loaded, places, lose, seeds)
        console().print(shown)
        raise typer.Exit(0 if trains_on else ExitCode.HALTED)
    if lose is not None:
        console().print(random_losses(loaded, lose, seeds))
        return
    ahead = forecast(shape, devices, places)
    if isinstance(ahead, NoPlan):
        typer.echo(f"the job would halt: {ahead.reason}", err=True)
        raise typer.Exit(ExitCode.HALTED)
    element = element_bytes(loaded)
    if svg is not None:
        try:
            svg.write_text(draw(loaded.job, ahead, element), encoding="utf-8")
        except OSError as error:
            refuse(f"--svg {svg} cannot be written: {error}")
    helps = what_would_help(loaded, places, Plans(ahead.before, ahead.after, ahead.gathered))
    helps += ep_group_figures(ahead, devices, loaded.train.seq_length)
    console().print(render(loaded.job, ahead, element, helps))
    whole, frozen = model_metadata(loaded).parameters, model_metadata(loaded).frozen_parameters
    typer.echo(
        f"the model has {whole:,} parameters" + f", {frozen:,} of them frozen" * bool(frozen)
    )
    if svg is not None:
        typer.echo(f"the drawing is in {svg}")
    if loaded.train.stages or gpu_memory:
        gpu_bytes = round(gpu_memory * 1e9) if gpu_memory else None
        shown, fits = stage_report(loaded, ahead, devices, gpu_bytes)
        console().print(shown)
        raise typer.Exit(0 if fits else ExitCode.HALTED)


def check_model(config: ConfigFile, overrides: Overrides = None) -> None:
    """Measure a job's model, list its tensors by axis, and try it with uneven shards.

    A narrow copy trains three steps on CPUs in float64, in one piece and at an uneven degree;
    losses and gradients must agree. Exit codes: 0 they do, 1 they do not, 2 refused.
    """
    from everstep.trainer.launch.script_job import tried
    from everstep.trainer.launch.written_job import Use
    from everstep.trainer.model.fit import validation_errors
    from everstep.trainer.model.metadata import inspect_model
    from everstep.trainer.views.model_check import tensors_by_axis, verdict

    loaded, _ = load_job(config, overrides or [], None, Use(option="`model check`"))
    if loaded.on_megatron_loop:
        refuse("on Megatron's loop the script builds the model, and everstep has nothing to check")
    found = inspect_model(loaded)
    if found.description is None:
        refuse(str(found.refusal))
    typer.echo("\n".join([*tensors_by_axis(found.description), ""]))
    if found.checked is None:
        typer.echo(found.refusal, err=True)
        raise typer.Exit(ExitCode.DIFFERENT)
    typer.echo(verdict(found.checked))
    if problems := list(validation_errors(loaded, found.description)):
        refuse("\n".join(problems))
    if loaded.script.path:
        with refusing(ValueError):
            typer.echo(f"the script's data: {tried(loaded, checked=True).data}")

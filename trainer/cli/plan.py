"""``everstep plan`` and ``everstep model check``, which analyze a job without running it."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from everstep.trainer.cli.options import ConfigFile, Overrides, load_job, refuse, refusing
from everstep.trainer.config.frozen_notes import FROZEN
from everstep.trainer.launch.exit_codes import ExitCode
from everstep.trainer.views.console import console

if TYPE_CHECKING:
    from everstep.elastic.planning.job_shape import JobShape
    from everstep.ntp.layout.groups import Coordinate
    from everstep.trainer.config.run import RunConfig


def plan(
    config: ConfigFile,
    failures: Annotated[
        list[str] | None,
        typer.Option(
            "--fail",
            metavar="SLOT|DEVICE",
            help="A GPU to lose. Repeat the option to lose more. 1.2 is slot (TP rank) 2 of "
            "replica 1 in all its pipeline stages, both counted from 0. node0/5 is GPU 5 of node "
            "0.",
        ),
    ] = None,
    lose: Annotated[
        int | None,
        typer.Option(
            min=1, help="Lose this many randomly chosen GPUs, instead of those of --fail."
        ),
    ] = None,
    seeds: Annotated[int, typer.Option(min=1, help="The number of random trials for --lose.")] = 20,
    overrides: Overrides = None,
    svg: Annotated[
        Path | None,
        typer.Option(help="Also draw the layouts into this SVG file.", rich_help_panel=FROZEN),
    ] = None,
    gpu_memory: Annotated[
        float | None,
        typer.Option(
            min=1e-6,
            max=1e6,
            metavar="GB",
            rich_help_panel=FROZEN,
            help="Check each training stage against this total memory of one GPU, and suggest "
            "settings that would make the stage fit. The estimate covers weights, gradients, "
            "optimizer state and activations (Korthikanti et al. 2022, with fused kernels), at "
            "full size and after the loss of one GPU or of --fail. It omits the CUDA context, "
            "NCCL's buffers and fragmentation, so keep a margin.",
            show_default="80, with only a warning",
        ),
    ] = None,
) -> None:
    """Preview how a job would continue after losing GPUs, without running it.

    The command shows the new layout, the split of the batch and the expected throughput. It also
    estimates each node's host memory for snapshots, and warns if the GPUs' memory may not suffice.

    The exit code is 0 if the job would continue, 2 if the command was refused, and 3 if the job
    would halt or wait for GPUs.

    On the frozen loop, it also shows the state that would move, which is an estimate for optimizer
    shards. With train.stages or `--gpu-memory`, it checks the memory of each training stage, and
    exits with 3 if one exceeds `--gpu-memory`.
    """
    from everstep.elastic.planning.named_positions import failed_coordinates
    from everstep.trainer.launch.written_job import Use
    from everstep.trainer.model.job_shape import cluster_devices, job_shape
    from everstep.trainer.views.plan_megatron import forecast_losses

    loaded, _ = load_job(config, overrides or [], None, Use(option="--svg" if svg else ""))
    with refusing(ValueError):
        shape = job_shape(loaded)
        devices = cluster_devices(loaded)
    if gpu_memory and (loaded.on_megatron_loop or lose):
        refuse("--gpu-memory works only on everstep's loop, and not with --lose. Remove it.")
    if lose is not None:
        if failures or svg:
            refuse("--lose cannot be combined with --fail or --svg. Remove one of them.")
        if lose >= shape.workers:
            refuse(
                f"--lose {lose}: The job trains on only {shape.workers} GPUs. Give a smaller "
                "number."
            )
    try:
        positions = failed_coordinates(failures or [], shape, devices)
    except ValueError as error:
        refuse(f"--fail {error}")
    if loaded.on_megatron_loop:
        if svg is not None:
            refuse("--svg draws how shards move, and no shards move on Megatron's loop. Remove it.")
        shown, trains_on = forecast_losses(loaded, positions, lose, seeds)
        console().print(shown)
        raise typer.Exit(0 if trains_on else ExitCode.HALTED)
    if lose is not None:
        from everstep.trainer.own_loop.views.plan_failure_costs import random_losses

        console().print(random_losses(loaded, lose, seeds))
        return
    _show_resharding(loaded, shape, positions, svg, gpu_memory)


def _show_resharding(
    loaded: RunConfig,
    shape: JobShape,
    positions: Sequence[Coordinate],
    svg: Path | None,
    gpu_memory: float | None,
) -> None:
    """Show how a job on the frozen loop continues without the GPUs at `positions`."""
    from everstep.elastic.protocol.plan import NoPlan
    from everstep.elastic.run_files.ownership import DRAWING, ForeignFile, check_output
    from everstep.trainer.model.job_shape import cluster_devices
    from everstep.trainer.own_loop.model.job_shape import element_bytes
    from everstep.trainer.own_loop.model.metadata import model_metadata
    from everstep.trainer.own_loop.planning.forecast import Plans, forecast
    from everstep.trainer.own_loop.views.plan_ep_groups import ep_group_rows
    from everstep.trainer.own_loop.views.plan_failure_costs import what_would_help
    from everstep.trainer.own_loop.views.plan_stages import stage_report
    from everstep.trainer.own_loop.views.plan_svg import draw
    from everstep.trainer.own_loop.views.plan_text import render

    devices = cluster_devices(loaded)
    expected = forecast(shape, devices, positions)
    if isinstance(expected, NoPlan):
        typer.echo(f"The job would halt: {expected.reason}", err=True)
        raise typer.Exit(ExitCode.HALTED)
    element = element_bytes(loaded)
    if svg is not None:
        try:
            check_output(svg, DRAWING)
            svg.write_text(draw(loaded.job, expected, element), encoding="utf-8")
        except ForeignFile as error:
            refuse(f"--svg: {error}")
        except OSError as error:
            refuse(f"--svg {svg}: The file cannot be written ({error}). Choose another path.")
    helps = what_would_help(
        loaded, positions, Plans(expected.before, expected.after, expected.consolidated)
    )
    helps += ep_group_rows(expected, devices, loaded.train.seq_length)
    console().print(render(loaded.job, expected, element, helps))
    whole = model_metadata(loaded).parameters
    frozen = model_metadata(loaded).frozen_parameters
    typer.echo(
        f"The model has {whole:,} parameters{f', {frozen:,} of them frozen' if frozen else ''}."
    )
    if svg is not None:
        typer.echo(f"Wrote the drawing to {svg}.")
    if loaded.train.stages or gpu_memory:
        gpu_bytes = round(gpu_memory * 1e9) if gpu_memory else None
        shown, fits = stage_report(loaded, expected, devices, gpu_bytes)
        console().print(shown)
        raise typer.Exit(0 if fits else ExitCode.HALTED)


def check_model(config: ConfigFile, overrides: Overrides = None) -> None:
    """Check that a model trains with uneven TP shards on everstep's loop.

    The command lists the model's tensors by their sharded dimension. It then trains a narrow copy
    of the model for three steps on CPUs in float64, once unsharded and once with uneven shards.

    The exit code is 0 if the losses and gradients agree, 1 if they differ, and 2 if the command was
    refused.
    """
    from everstep.trainer.launch.written_job import Use
    from everstep.trainer.own_loop.launch.script_job import tried
    from everstep.trainer.own_loop.model.fit import validation_errors
    from everstep.trainer.own_loop.model.metadata import inspect_model
    from everstep.trainer.own_loop.views.model_check import tensors_by_axis, verdict

    loaded, _ = load_job(config, overrides or [], None, Use(option="`model check`"))
    if loaded.on_megatron_loop:
        refuse(
            "This job runs on Megatron's loop, where the script builds the model, so there is "
            "nothing to check. The command is only for jobs on everstep's loop."
        )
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
            typer.echo(f"The script's dataset: {tried(loaded, checked=True).data}")

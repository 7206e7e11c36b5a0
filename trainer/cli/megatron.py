"""``everstep megatron`` and ``everstep script``: a script and its arguments, run as a job."""

from __future__ import annotations

import os
from dataclasses import replace
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from everstep.trainer.cli.options import (
    TORCHRUN,
    FaultsFile,
    Overrides,
    Slurm,
    own_allocation,
    refusing,
)
from everstep.trainer.cli.run import run
from everstep.trainer.cli.torchrun_options import GIVEN, TorchrunOptions

if TYPE_CHECKING:
    from everstep.elastic.allocation.allocation import Allocation
    from everstep.trainer.launch.script_command import Launch


class Loop(StrEnum):
    """The values of --loop."""

    AUTO = "auto"
    MEGATRON = "megatron"
    EVERSTEP = "everstep"


PerNode = Annotated[
    int,
    typer.Option(
        "--nproc-per-node",
        "--nproc_per_node",
        min=0,
        help="Workers of a node; default its GPUs, or else one replica.",
        show_default=False,
    ),
]
Nodes = Annotated[
    int | None, typer.Option(min=1, help="Nodes of the job; default 1, or all of an allocation.")
]
RunDir = Annotated[
    Path | None,
    typer.Option(
        help="Where the run's files go; default SAVE/run, or runs/JOB-TIME. Under srun or "
        "torchrun, and on several hosts, the default is runs/SCRIPT."
    ),
]
DryRun = Annotated[
    bool,
    typer.Option(
        "--dry-run",
        help="Print the job file, with its loop and what a lost GPU would cost, and train nothing. "
        "It assumes GPUs, and needs none.",
    ),
]
WhichLoop = Annotated[
    Loop,
    typer.Option(
        help="megatron: Megatron's own training loop, on GPUs, with any of its flags and its "
        "checkpoints. everstep: everstep's loop, also on CPUs. auto: the loop that the run began "
        "on; for a new run Megatron's, unless only everstep's can run the command."
    ),
]


def megatron(
    context: typer.Context,
    script: Annotated[Path, typer.Argument(help="Python file.", show_default=False)],
    arguments: Annotated[list[str] | None, typer.Argument(help="Those of the script.")] = None,
    nproc_per_node: PerNode = 0,
    nnodes: Nodes = None,
    overrides: Overrides = None,
    faults: FaultsFile = None,
    run_dir: RunDir = None,
    dry_run: DryRun = False,
    loop: WhichLoop = Loop.AUTO,
    slurm: Slurm = False,
) -> None:
    """Run a script of Megatron-LM or Megatron Bridge, unchanged, as a job on this machine.

    In the place of torchrun: `everstep megatron --nproc-per-node 8 pretrain_gpt.py --num-layers
    ...`. These options, and torchrun's own, come before the script. The same command resumes the
    job. On many hosts, with a `--run-dir` that all see: give `--nnodes`, `--node-rank` and
    `--master-addr` on each, or use `srun everstep megatron --slurm ...` or `torchrun OPTIONS -m
    everstep megatron ...`. Exit codes: those of run.

    On GPUs the job runs Megatron's own loop: it is stock Megatron while nothing fails, and recovers
    from snapshots in host memory. `--set cluster.spare_devices=N` keeps N of the GPUs as spares.
    Without a spare, a replica that loses a GPU continues on its other GPUs, or is dropped.
    """
    from everstep.trainer.launch.preflight import count_accelerators
    from everstep.trainer.launch.script_command import Launch

    torchrun: TorchrunOptions = context.meta[GIVEN]
    with refusing(ValueError):
        torchrun.check(is_allocated=slurm or TORCHRUN in os.environ)
    for note in torchrun.notes():
        typer.echo(note, err=True)
    nnodes = torchrun.nnodes or nnodes
    launch = Launch(
        script,
        [each for each in arguments or [] if each != "--dry-run"],
        per_node=torchrun.nproc_per_node or nproc_per_node,
        nodes=nnodes or 1,
        loop=Loop.EVERSTEP if loop is Loop.AUTO and context.info_name == "script" else loop,
        overrides=overrides or [],
        faults=faults,
        run_dir=run_dir,
        is_dry_run=dry_run or "--dry-run" in (arguments or []),
    )
    if not launch.is_dry_run and (
        allocation := own_allocation(slurm=slurm) or torchrun.allocation(count_accelerators())
    ):
        raise typer.Exit(_run_node(replace(launch, nodes=nnodes or allocation.nodes), allocation))
    _run_here(launch)


def _run_node(launch: Launch, allocation: Allocation) -> int:
    """Serve one node of a job on many hosts; returns the exit code."""
    from everstep.trainer.launch.allocation_node import run_node
    from everstep.trainer.launch.script_job_file import read_fitted

    run_dir = launch.run_dir or Path("runs", launch.path.stem)
    launch = replace(launch, per_node=launch.per_node or allocation.devices or 0, run_dir=run_dir)
    return run_node(allocation, partial(read_fitted, launch, allocation), run_dir)


def _run_here(launch: Launch) -> None:
    from everstep.trainer.launch.script_job_file import job_file

    with refusing(ValueError), job_file(launch) as job:
        if launch.is_dry_run:
            typer.echo(job.notes + job.path.read_text(), nl=False)
            return
        typer.echo(job.notes, nl=False)
        run(job.path, faults=launch.faults, run_dir=launch.run_dir or job.run_dir)

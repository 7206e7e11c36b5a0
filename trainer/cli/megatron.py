"""``everstep megatron``, which runs a training script as a job."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from everstep.elastic.run_files.output import say
from everstep.trainer.cli.options import (
    TORCHRUN,
    FaultsFile,
    Overrides,
    Slurm,
    own_allocation,
    refusing,
    run_dir_path,
)
from everstep.trainer.cli.run import run_and_exit
from everstep.trainer.cli.torchrun_options import GIVEN, TorchrunOptions

if TYPE_CHECKING:
    from everstep.elastic.allocation.allocation import Allocation
    from everstep.elastic.faults.schema import Fault
    from everstep.trainer.config.run import RunConfig
    from everstep.trainer.launch.reading.script_command import Launch

OWN_OPTIONS = {"--set", "--faults", "--run-dir", "--nproc-per-node", "--nnodes"}


PerNode = Annotated[
    int,
    typer.Option(
        "--nproc-per-node",
        "--nproc_per_node",
        min=0,
        help="The number of worker processes per node. The default is the number of GPUs or, "
        "without GPUs, the size of one replica.",
        show_default=False,
    ),
]
Nodes = Annotated[
    int | None,
    typer.Option(
        min=1,
        help="The number of nodes. The default is 1, or all nodes of an allocation. torchrun's "
        "MIN:MAX form works only on several hosts.",
    ),
]
RunDir = Annotated[
    Path | None,
    typer.Option(
        parser=run_dir_path,
        help="The directory for the run's logs and other files. The default is SAVE/run if the "
        "script has --save. Otherwise it is runs/JOB-TIME (runs/NAME-HASH for a bucket), or "
        "runs/SCRIPT on several hosts. "
        "With --slurm or under torchrun, it is always runs/SCRIPT.",
    ),
]
DryRun = Annotated[
    bool,
    typer.Option(
        "--dry-run",
        help="Print the job file, the level of protection, the cost of a lost GPU and the host "
        "memory that each node needs, without training. The dry run assumes that the job will have "
        "GPUs, but needs none itself.",
    ),
]


def megatron(
    context: typer.Context,
    script: Annotated[
        str,
        typer.Argument(
            help="The training script, such as pretrain_gpt.py. With -m it is a module, and with "
            "--no-python a program.",
            show_default=False,
        ),
    ],
    arguments: Annotated[
        list[str] | None, typer.Argument(help="The arguments of the script.")
    ] = None,
    nproc_per_node: PerNode = 0,
    nnodes: Nodes = None,
    overrides: Overrides = None,
    faults: FaultsFile = None,
    run_dir: RunDir = None,
    dry_run: DryRun = False,
    slurm: Slurm = False,
) -> None:
    """Run a Megatron-LM or Megatron Bridge script, unchanged, as a fault-tolerant job.

    Use this command in place of torchrun: `everstep megatron --nproc-per-node 8 pretrain_gpt.py
    --num-layers ...`. The options below, and those of torchrun or ft_launcher, come before the
    script. torchrun's `PET_*` variables count too. To resume the job, repeat the command.

    The job is stock Megatron while nothing fails, and it recovers from snapshots in host memory.
    `--set cluster.spare_devices=N` keeps N of the GPUs as spares. Without a spare, a data-parallel
    replica that loses a GPU continues on its other GPUs, or is dropped. A command that does not
    call Megatron's `pretrain` is only restarted. The start names the job's level of protection, and
    what would raise it.

    A multi-node job needs a `--save` or `--run-dir` that all nodes see. Keep torchrun's rendezvous
    options, or use `srun everstep megatron --slurm ...` or `torchrun OPTIONS -m everstep megatron
    ...`.

    The exit codes are those of `everstep run`.
    """
    from everstep.elastic.launch.start_watch import StartWatch
    from everstep.trainer.launch.gpu_count import count_accelerators
    from everstep.trainer.launch.reading.script_command import Launch
    from everstep.trainer.launch.starting.head_start import importing_ahead

    torchrun: TorchrunOptions = context.meta[GIVEN]
    is_allocated = slurm or TORCHRUN in os.environ
    with refusing(ValueError):
        torchrun.check(is_allocated=is_allocated, command=context.info_name)
    for note in torchrun.notes():
        say(note, err=True)
    nnodes = torchrun.training_nodes or nnodes
    launch = Launch(
        script,
        [word for word in arguments or [] if word != "--dry-run"],
        per_node=torchrun.nproc_per_node or nproc_per_node,
        nodes=nnodes or 1,
        form=torchrun.form,
        overrides=[*torchrun.overrides, *(overrides or [])],
        faults=faults,
        run_dir=run_dir,
        is_dry_run=dry_run or "--dry-run" in (arguments or []),
    )
    _remember(launch, nnodes)
    if launch.is_dry_run:
        _run_here(launch)
    elif allocation := own_allocation(slurm=slurm) or torchrun.allocation(count_accelerators()):
        with refusing(ValueError), StartWatch([], 0.0).watching():
            run_dir = launch.run_dir_of_nodes(prefers_save=not is_allocated)
        launch = replace(launch, nodes=nnodes or allocation.nodes)
        with importing_ahead(lambda: run_dir):
            raise typer.Exit(_run_node(launch, allocation, run_dir))
    else:
        with importing_ahead(lambda: _likely_run_dir(launch)):
            _run_here(launch)


def _remember(launch: Launch, nnodes: int | None) -> None:
    """Note the command for `everstep resume`, without the options of this rendezvous."""
    from everstep.trainer.launch.recorded_command import remember

    form = launch.form
    values = {
        "nnodes": nnodes,
        "nproc-per-node": launch.per_node,
        "numa-binding": form.numa_binding,
    }
    options = [f"--{name}={value}" for name, value in values.items() if value]
    options += ["-m"] * form.is_module + ["--no-python"] * form.is_program
    target = str(launch.path), *launch.arguments
    remember("megatron", target, launch.overrides, launch.faults, options)


def _likely_run_dir(launch: Launch) -> Path | None:
    # Finding the script of a program would run its wrapper a second time.
    return launch.run_dir if launch.form.is_program else launch.run_dir_of_nodes(prefers_save=True)


def _run_node(launch: Launch, allocation: Allocation, run_dir: Path) -> int:
    """Run one node of a multi-node job, and return the exit code."""
    from everstep.trainer.launch.allocation.node import run_node
    from everstep.trainer.launch.reading.early_settings import given_settings
    from everstep.trainer.launch.reading.script_job_file import job_notes, job_to_run

    launch = replace(
        launch,
        per_node=launch.per_node or allocation.devices or 0,
        run_dir=run_dir,
        is_allocated=True,
    )

    def read_job() -> tuple[RunConfig, tuple[Fault, ...]]:
        job = launch.job()
        for note in job_notes(job):
            say(note)
        return job_to_run(job, launch, allocation)

    return run_node(allocation, read_job, run_dir, lambda: given_settings(launch.overrides))


def _run_here(launch: Launch) -> None:
    from everstep.elastic.checkpoint.paths import is_in_bucket
    from everstep.trainer.launch.reading.hidden_runs import leave_pointer
    from everstep.trainer.launch.reading.read_job import with_faults
    from everstep.trainer.launch.reading.script_job_file import job_file, job_notes, job_to_run
    from everstep.trainer.script.plain_load import known_save

    with refusing(ValueError):
        with refusing(OSError), _hinting_at_order(launch.arguments):
            job = launch.job() if launch.is_dry_run else launch.job_despite_outage()
        if launch.is_dry_run:
            with_faults(job.config, launch.faults)
            typer.echo(job_file(job), nl=False)
            return
        for note in job_notes(job):
            say(note)
        config, faults = job_to_run(job, launch)
        if launch.run_dir is not None:
            run_and_exit(config, faults, launch.run_dir)
        run_dir = job.run_dir
        follow_save = partial(leave_pointer, config.script.called)
        if save := known_save(config):
            follow_save(save)
        if is_in_bucket(save):
            say(
                f"--save is in a bucket, so the run's own files go to {run_dir}. If that does not "
                "outlast this machine, give a --run-dir on a shared file system."
            )
        run_and_exit(config, faults, run_dir, follow_save=follow_save)


@contextmanager
def _hinting_at_order(arguments: Sequence[str]) -> Iterator[None]:
    """Extend a ValueError with a hint if an everstep option was put after the script's name."""
    try:
        yield
    except ValueError as error:
        for option in OWN_OPTIONS.intersection(word.partition("=")[0] for word in arguments):
            hint = f"If {option} is meant for everstep, put it before the script's name."
            raise ValueError(f"{error}\n{hint}") from None
        raise

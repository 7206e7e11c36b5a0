"""The commands for a job on many hosts."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from everstep.trainer.cli.options import (
    ConfigFile,
    FaultsFile,
    NewStage,
    Overrides,
    Slurm,
    load_job,
    own_allocation,
    refuse,
    refusing,
    with_new_stage,
)
from everstep.trainer.launch.exit_codes import ExitCode

Linger = Annotated[
    bool,
    typer.Option(
        "--linger",
        help="When the job is over, stay until SIGTERM, for managers that start what ends again.",
    ),
]


def controller(
    config: ConfigFile,
    run_dir: Annotated[
        Path,
        typer.Option(help="Where the run's files go; all controllers of a job share it."),
    ],
    overrides: Overrides = None,
    faults: FaultsFile = None,
    name: Annotated[
        str | None,
        typer.Option(help="Name of this controller among others; default its host and process."),
    ] = None,
    linger: Linger = False,
    new_stage: NewStage = False,
) -> None:
    """Lead a job, or stand by until its leader is lost. Start any number, on any hosts.

    Needs store.endpoints. SIGTERM and SIGINT give the lead up, and the job goes on. Exit codes:
    those of run, once the job is over; 0 if it was asked to end before.
    """
    from everstep.trainer.launch.roles import run_controller

    loaded, injected = load_job(config, with_new_stage(overrides, new_stage), faults)
    with refusing(ValueError, RuntimeError, OSError):
        finish = run_controller(loaded, injected, run_dir, name, typer.echo, lingers=linger)
    if finish is not None:
        typer.echo(f"{finish.outcome}: {finish.reason}")
        raise typer.Exit(ExitCode.of(finish.outcome))


def agent(
    config: ConfigFile,
    node: Annotated[
        str | None,
        typer.Option(
            metavar="NUMBER|auto",
            help="Number of this node, from 0 to cluster.nodes - 1, or higher for the optional "
            "nodes of parallel.max_replicas. auto: EVERSTEP_NODE, "
            "JOB_COMPLETION_INDEX, SLURM_NODEID, or the number at the end of the "
            "host's name.",
        ),
    ] = None,
    run_dir: Annotated[
        Path | None,
        typer.Option(help="Where this node's logs go; default runs/ and the name of CONFIG."),
    ] = None,
    slurm: Slurm = False,
    torchrun: Annotated[
        bool, typer.Option("--torchrun", help="The same for the nodes that variables PET_* name.")
    ] = False,
    overrides: Overrides = None,
    faults: FaultsFile = None,
    host: Annotated[
        str | None,
        typer.Option(
            envvar="EVERSTEP_HOST",
            help="Address of this node for the others; default that in cluster.network.",
            show_default=False,
        ),
    ] = None,
    linger: Linger = False,
    drained_exit_code: Annotated[
        int,
        typer.Option(
            min=0,
            max=255,
            help="Exit code once the node's work was handed over, for managers that take 0 for the "
            "end of the job.",
        ),
    ] = 0,
    new_stage: NewStage = False,
) -> None:
    """Run the workers of one node, until the job is over. Start one on every node.

    `srun everstep agent --slurm job.yaml` and `torchrun OPTIONS -m everstep job.yaml` are a whole
    job: the first nodes also run controllers and, without store.endpoints, an etcd. Exit codes are
    then those of run, and 5 for a node that has left or has lost the store.

    With `--node` it needs store.endpoints. SIGTERM and SIGINT ask it to leave: the step in flight
    is finished and the node's work handed over, within health.drain_timeout_seconds; a second
    signal ends it at once. If the others cannot go on without it, the job is saved and ends.

    Exit codes: 0 the job is over or the work was handed over, 2 refused, 5 the work was not handed
    over, 18 the job was saved, and goes on when it is started again.
    """
    import socket

    from everstep.elastic.agent.events import Departure
    from everstep.trainer.launch.roles import node_number, run_agent

    run_dir = run_dir or Path("runs", config.stem)
    overrides = with_new_stage(overrides, new_stage)
    if node is not None and (slurm or torchrun):
        refuse("--node: the nodes of an allocation have their numbers; leave it out")
    if node is None:
        from everstep.trainer.launch.allocation_node import run_node
        from everstep.trainer.launch.read_job import read_job
        from everstep.trainer.launch.written_job import Use

        if (allocation := own_allocation(slurm=slurm, torchrun=torchrun)) is None:
            refuse("which node is this? Give --node, or --slurm under srun, or use torchrun")
        if linger or drained_exit_code:
            refuse("--linger and --drained-exit-code are for an agent with --node; leave them out")
        allocation = replace(allocation, host=host or allocation.host)
        use = Use(trains=True, run_dir=run_dir)
        read = partial(read_job, config, overrides, faults, allocation, use)
        raise typer.Exit(run_node(allocation, read, run_dir))
    loaded, injected = load_job(config, overrides, faults)
    with refusing(ValueError, RuntimeError, OSError):
        number = node_number(node, os.environ, socket.gethostname())
        departure = run_agent(loaded, injected, run_dir, number, host, typer.echo, lingers=linger)
    typer.echo(f"node{number} left: {departure or 'it was asked to end at once'}")
    codes: dict[Departure | None, int] = {
        Departure.JOB_OVER: ExitCode.COMPLETED,
        Departure.SAVED: ExitCode.SAVED,
        Departure.DRAINED: drained_exit_code,
    }
    raise typer.Exit(codes.get(departure, ExitCode.UNDRAINED))


def stop(
    config: ConfigFile,
    overrides: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="KEY=VALUE", help="Override one key, as job=other."),
    ] = None,
    wait: Annotated[
        bool, typer.Option("--wait/--no-wait", help="Wait until all of its processes have ended.")
    ] = True,
    save: Annotated[
        bool,
        typer.Option("--save", help="Save a checkpoint first, within checkpoint.grace_seconds."),
    ] = False,
) -> None:
    """End a job that runs on etcd, and free its name in the store.

    Also for a job whose processes were killed, and for one that is over, before it is started
    again on many hosts. Exit codes: 0 the job is over, or was asked to end with `--no-wait`; 2
    refused, as there is no such job; 6 its processes did not answer.
    """
    from everstep.elastic.launch.stored_job import Unanswered
    from everstep.trainer.launch.roles import stop_job

    loaded, _ = load_job(config, overrides or [], None)
    try:
        stop_job(loaded, typer.echo, wait=wait, save=save)
    except Unanswered as error:
        typer.echo(str(error), err=True)
        raise typer.Exit(ExitCode.UNANSWERED) from None
    except (ValueError, RuntimeError, OSError) as error:
        refuse(str(error))


def drain(
    config: ConfigFile,
    node: Annotated[int, typer.Argument(help="Number of the node, from 0.", show_default=False)],
    reason: Annotated[
        str, typer.Option(help="Why, for the journal.", show_default=False)
    ] = "a user asked for it",
    undo: Annotated[bool, typer.Option("--undo", help="Let the node work again.")] = False,
    overrides: Overrides = None,
) -> None:
    """Hand a node's work over to the others, for as long as you like.

    For a job that runs on etcd. Its step in flight is finished and nothing is redone; the node's
    workers stay ready. If the job cannot do without the node, it goes on there, and its journal
    says why. Exit codes: 0 it was asked for; 2 refused.
    """
    from everstep.trainer.launch.roles import drain_node

    loaded, _ = load_job(config, overrides or [], None)
    with refusing(ValueError, RuntimeError, OSError):
        drain_node(loaded, node, "" if undo else reason)
    asked = "may work again" if undo else "is to hand its work over"
    typer.echo(f"asked job {loaded.job}: node{node} {asked}; everstep status shows what follows")


def slurm(
    config: ConfigFile,
    options: Annotated[
        list[str] | None, typer.Argument(help="Options of sbatch.", show_default=False)
    ] = None,
    run_dir: Annotated[
        Path | None,
        typer.Option(help="A directory that all nodes see; default runs/ and the name of CONFIG."),
    ] = None,
    overrides: Overrides = None,
    submit: Annotated[bool, typer.Option("--submit", help="Give it to sbatch instead.")] = False,
    new_stage: NewStage = False,
) -> None:
    """Print the batch script of a job, which survives lost nodes and requeues at the time limit.

    For example: `everstep slurm job.yaml -N 34 --gpus-per-node 8 --time 4:00:00 > job.sh`

    Nodes beyond those that the job needs are spares. The job reads CONFIG at each start.
    """
    from everstep.trainer.launch.batch_script import batch_script, planned

    command = [sys.executable, "-m", "everstep", "agent", "--slurm", str(config)]
    command += [f"--set={each}" for each in with_new_stage(overrides, new_stage)]
    with refusing(ValueError):
        loaded = planned(config, overrides or [], options or [])
        script = batch_script(loaded, command, run_dir or Path("runs", config.stem), options or [])
    if (spares := loaded.cluster.spare_devices) > (used := loaded.parallel.devices):
        typer.echo(
            f"WARNING: the job uses {used} of {used + spares} devices, and the others are idle "
            "spares; raise parallel.replicas, or ask for fewer nodes",
            err=True,
        )
    if not submit:
        typer.echo(script, nl=False)
        return
    try:
        subprocess.run(["sbatch"], input=script, text=True, check=True)
    except OSError as error:
        refuse(f"--submit: sbatch cannot be started ({error.strerror}); call this on a login node")
    except subprocess.CalledProcessError:
        refuse("sbatch did not take the script; leave --submit out to read it")

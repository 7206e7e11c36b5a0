"""The commands for multi-node jobs: controller, agent, stop, drain and slurm."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer.core import TyperCommand

from everstep.elastic.run_files.output import last_line, say
from everstep.trainer.cli.options import (
    ConfigFile,
    FaultsFile,
    Overrides,
    RunOrJobFile,
    Slurm,
    load_running_job,
    own_allocation,
    refuse,
    refusing,
    run_dir_path,
)
from everstep.trainer.launch.exit_codes import ExitCode, outcome_line

if TYPE_CHECKING:
    from everstep.elastic.faults.schema import Fault
    from everstep.trainer.config.run import RunConfig

Linger = Annotated[
    bool,
    typer.Option(
        "--linger",
        help="Keep running after the job ends, until SIGTERM. Use this under supervisors that "
        "restart exited processes.",
    ),
]
Join = Annotated[
    bool,
    typer.Option(
        "--join",
        envvar="EVERSTEP_JOIN",
        help="Join a running job with its own settings, even if the job file has changed, and "
        "resume a job whose processes were ended, as by a preemption. Give this to all of them.",
    ),
]


def controller(
    config: ConfigFile,
    run_dir: Annotated[
        Path,
        typer.Option(
            parser=run_dir_path,
            help="The run directory, which all controllers of a job must share.",
        ),
    ],
    overrides: Overrides = None,
    faults: FaultsFile = None,
    name: Annotated[
        str | None,
        typer.Option(
            help="A unique name for this controller. The default is its host name and process ID."
        ),
    ] = None,
    linger: Linger = False,
    join: Join = False,
) -> None:
    """Run a controller, which coordinates a multi-node job and its recovery from failures.

    The job must set store.endpoints. You can start any number of controllers on any hosts. One of
    them leads, and the others stand by to take over. On SIGTERM or SIGINT, a controller gives up
    the leadership and exits, and the job continues.

    When the job ends, the exit code is that of `everstep run`. A controller that is stopped earlier
    exits with 0.
    """
    from everstep.elastic.allocation.launch_info import VARIABLE
    from everstep.elastic.launch.kube_etcd import watching_etcd_pods
    from everstep.trainer.launch.reading.ahead import load_ahead
    from everstep.trainer.launch.starting.roles import read_job_file, run_controller

    if VARIABLE in os.environ:
        load_ahead(has_etcd=True)
        # Its node says when etcd is up, and free of an earlier launch's keys.
        sys.stdin.readline()
    with (
        refusing(ValueError, RuntimeError, OSError),
        watching_etcd_pods(os.environ, run_dir, name or "", say),
    ):
        file = read_job_file(config, overrides or [])
        finish = run_controller(file, faults, run_dir, name, say, lingers=linger, joins=join)
    if finish is not None:
        code = ExitCode.of(finish.outcome)
        typer.echo(last_line(outcome_line(finish.outcome, finish.reason), code))
        raise typer.Exit(code)


def agent(
    config: ConfigFile,
    node: Annotated[
        str | None,
        typer.Option(
            metavar="NUMBER|auto",
            help="The number of this node, from 0 to cluster.nodes - 1, or higher for the optional "
            "nodes of parallel.max_replicas. `auto` takes the number from EVERSTEP_NODE, "
            "JOB_COMPLETION_INDEX, SLURM_NODEID, or the end of the host name.",
        ),
    ] = None,
    run_dir: Annotated[
        Path | None,
        typer.Option(
            parser=run_dir_path,
            help="The run directory, which receives this node's logs. The default is runs/NAME for "
            "the job file NAME.yaml.",
        ),
    ] = None,
    slurm: Slurm = False,
    torchrun: Annotated[
        bool,
        typer.Option(
            "--torchrun",
            help="Run as one of the nodes that torchrun's `PET_*` environment variables describe. "
            "The nodes find each other through --run-dir.",
        ),
    ] = False,
    overrides: Overrides = None,
    faults: FaultsFile = None,
    host: Annotated[
        str | None,
        typer.Option(
            envvar="EVERSTEP_HOST",
            help="The address at which other nodes reach this one. The default is this node's "
            "address in cluster.network.",
            show_default=False,
        ),
    ] = None,
    linger: Linger = False,
    join: Join = False,
    drained_exit_code: Annotated[
        int,
        typer.Option(
            min=0,
            max=255,
            help="The exit code after this node's work was handed over to other nodes. Use it "
            "under supervisors that take 0 to mean that the job is complete, such as a Kubernetes "
            "Job. `everstep stop --save` then gives 0 too. A rejected node exits with 3 instead of "
            "2 if the job is not running, and most nodes have been rejected repeatedly.",
        ),
    ] = 0,
) -> None:
    """Run the workers of one node of a multi-node job. Start one agent on every node.

    `srun everstep agent --slurm job.yaml` and `torchrun OPTIONS -m everstep job.yaml` each start a
    whole job: the first nodes also run the controllers and, without store.endpoints, an etcd. The
    exit code is then that of `everstep run`, or 5 on a node that left the job or lost etcd.

    With `--node`, the job must set store.endpoints. On SIGTERM or SIGINT, the node finishes the
    current step and hands its work over to the other nodes, within health.drain_timeout_seconds. If
    they cannot continue without it, the job saves a checkpoint and ends. A second Ctrl-C ends the
    agent at once.

    With `--node`, the exit code is the job's own once the job has ended, such as 3 if it halted, or
    0 after `everstep stop` without `--save`. Before that, it is 0 if the node's work was handed
    over, and 5 if it was not. It is 2 if the node was rejected, for example because its code
    differs from the job's.
    """
    import socket

    from everstep.trainer.launch.starting.agent_exit import agent_exit, report_refusal
    from everstep.trainer.launch.starting.roles import node_number, read_job_file, run_agent

    run_dir = run_dir or Path("runs", config.stem)
    overrides = overrides or []
    if node is not None and (slurm or torchrun):
        refuse("--node: The nodes of an allocation already have numbers. Remove this option.")
    if node is None:
        from everstep.trainer.launch.allocation.node import run_node
        from everstep.trainer.launch.reading.early_settings import given_settings
        from everstep.trainer.launch.reading.read_job import read_job
        from everstep.trainer.launch.recorded_command import remember
        from everstep.trainer.launch.starting.head_start import importing_ahead_for_file

        if (allocation := own_allocation(slurm=slurm, torchrun=torchrun)) is None:
            refuse(
                "The agent does not know which node it is. Give --node, or give --slurm under "
                "srun, or start it with torchrun."
            )
        if linger or drained_exit_code:
            refuse("--linger and --drained-exit-code work only with --node. Remove them.")
        allocation = replace(allocation, host=host or allocation.host)
        remember("run", [str(config)], overrides, faults)
        given = partial(given_settings, overrides, config)
        ahead = ExitStack()

        def read() -> tuple[RunConfig, tuple[Fault, ...]]:
            # Only here does the node wait for the file's storage, and it may then call this again.
            ahead.close()
            ahead.enter_context(importing_ahead_for_file(given(), run_dir))
            return read_job(config, overrides, faults, run_dir, allocation)

        with ahead:
            raise typer.Exit(run_node(allocation, read, run_dir, given))
    with refusing(ValueError, RuntimeError, OSError):
        file = read_job_file(config, overrides)
        number = node_number(node, os.environ, socket.gethostname())
    try:
        ended = run_agent(file, faults, run_dir, number, host, say, lingers=linger, joins=join)
    except (ValueError, RuntimeError, OSError) as error:
        is_supervised = linger or drained_exit_code
        may_recover = is_supervised and report_refusal(file, number, error)
        if may_recover or not drained_exit_code:
            refuse(str(error))
        say(f"The job halts, because most nodes keep refusing it: {error}", err=True)
        raise typer.Exit(ExitCode.HALTED) from None
    code, outcome = agent_exit(number, ended, drained_exit_code)
    typer.echo(last_line(outcome, code))
    raise typer.Exit(code)


def stop(
    run: RunOrJobFile,
    overrides: Overrides = None,
    wait: Annotated[
        bool,
        typer.Option("--wait/--no-wait", help="Wait until all processes of the job have ended."),
    ] = True,
    save: Annotated[
        bool | None,
        typer.Option(
            "--save/--no-save",
            help="Save a checkpoint first, which torchrun can load too, or end at once and discard "
            "the iterations since the last save.",
            show_default=False,
        ),
    ] = None,
) -> None:
    """Stop a job on one node or on several, so that it can be started again.

    By default, the job first writes its snapshot to disk, or a checkpoint if it takes no snapshots.
    If that fails or takes longer than checkpoint.grace_seconds, the job ends anyway. A command
    without hooks cannot be asked to save, so it only gets SIGTERM, and this command warns of that.

    Anyone who may write the run directory can stop the job, even without the key of its etcd.

    If you start the controllers and agents yourself, also use this command before you restart a job
    that has ended, or whose processes were killed. It frees the job's name in etcd.

    The exit code is 0 if the job has ended or, with `--no-wait`, was asked to end. It is 2 if there
    is no such job, and 6 if the job's processes did not answer.
    """
    from everstep.elastic.launch.stored_job import Unanswered
    from everstep.trainer.launch.starting.roles import stop_job
    from everstep.trainer.operations.stop import has_etcd_access, stop_through_directory
    from everstep.trainer.views.run_name import name_of

    loaded = load_running_job(run, overrides or [])
    try:
        if has_etcd_access(run, loaded.store, typer.echo):
            stop_job(loaded, typer.echo, wait=wait, save=save, name=name_of(loaded, run))
        else:
            stop_through_directory(run, typer.echo, wait=wait, save=save)
    except Unanswered as error:
        typer.echo(str(error), err=True)
        raise typer.Exit(ExitCode.UNANSWERED) from None
    except (ValueError, RuntimeError, OSError) as error:
        refuse(str(error))


def drain(
    run: RunOrJobFile,
    node: Annotated[
        str,
        typer.Argument(
            help="The node's number, counted from 0, or its host name as `everstep status` "
            "shows it. A host name stands for all of the job's nodes on that host.",
            show_default=False,
        ),
    ],
    reason: Annotated[
        str, typer.Option(help="The reason to record in the job's journal.", show_default=False)
    ] = "a user asked for it",
    undo: Annotated[bool, typer.Option("--undo", help="Return the node to service.")] = False,
    overrides: Overrides = None,
) -> None:
    """Move a node's work to the other nodes, until you undo it.

    The job finishes the current step, and repeats no work. The node's workers stay ready. If the
    job cannot continue without the node, it keeps using the node and records the reason in its
    journal.

    The exit code is 0 if the request was sent, and 2 if it was refused.
    """
    from everstep.trainer.launch.starting.roles import drain_node
    from everstep.trainer.views.run_name import name_of

    loaded = load_running_job(run, overrides or [])
    with refusing(ValueError, RuntimeError, OSError):
        nodes = drain_node(loaded, node, "" if undo else reason)
    names = ", ".join(f"node{number}" for number in nodes)
    asked = f"return {names} to service" if undo else f"drain {names}"
    typer.echo(f"Asked job {name_of(loaded, run)} to {asked}. Follow it with `everstep status`.")


class WithSbatchOptions(TyperCommand):
    """A command that passes the options that it does not know on to sbatch."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Take -h only as a word of its own, since the parser would also find it in -pbatch."""
        ctx.ignore_unknown_options = True
        ctx.help_option_names = ["--help"]
        return super().parse_args(ctx, ["--help" if word == "-h" else word for word in args])


def slurm(
    config: ConfigFile,
    options: Annotated[
        list[str] | None,
        typer.Argument(help="Options for sbatch, such as -N and --time.", show_default=False),
    ] = None,
    run_dir: Annotated[
        Path | None,
        typer.Option(
            help="The run directory, which all nodes must see. The default is runs/NAME for the "
            "job file NAME.yaml. A directory whose run has a different --save "
            "is rejected."
        ),
    ] = None,
    overrides: Overrides = None,
    submit: Annotated[
        bool, typer.Option("--submit", help="Submit the script with sbatch instead of printing it.")
    ] = False,
) -> None:
    """Print a Slurm batch script that survives lost nodes, and requeues at the time limit.

    For example: `everstep slurm job.yaml -N 34 --gpus-per-node 8 --time 4:00:00 > job.sh`

    Nodes beyond those that the job needs are spares. Each time the job starts, it reads the job
    file again and resumes from its latest checkpoint.
    """
    from everstep.trainer.launch.allocation.batch_script import batch_script, planned
    from everstep.trainer.script import code_archive

    command = [sys.executable, "-m", "everstep", "agent", "--slurm", str(config)]
    command += [f"--set={setting}" for setting in overrides or []]
    with refusing(ValueError):
        loaded = planned(config, overrides or [], options or [])
        script = batch_script(loaded, command, run_dir or Path("runs", config.stem), options or [])
    if (spares := loaded.cluster.spare_devices) > (used := loaded.parallel.devices):
        typer.echo(
            f"WARNING: The job uses {used} of {used + spares} devices, and the others are idle "
            "spares. Write the job file for more GPUs, or ask for fewer nodes.",
            err=True,
        )
    if not submit:
        typer.echo(script, nl=False)
        return
    # sbatch would export the path of this process's copy of the code.
    code_archive.release()
    try:
        subprocess.run(["sbatch"], input=script, text=True, check=True)
    except OSError as error:
        refuse(
            f"--submit: sbatch cannot be started ({error.strerror}). Run this command on a login "
            "node."
        )
    except subprocess.CalledProcessError:
        refuse("sbatch rejected the script. Remove --submit to read the script.")

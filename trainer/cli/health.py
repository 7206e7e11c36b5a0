"""``everstep health``, which tests GPUs and the network, and lists the site's bad nodes."""

from __future__ import annotations

import json
import os
import shutil
import time
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NoReturn

import typer

from everstep.elastic.config.limits import LimitExceeded
from everstep.elastic.config.manual import MANUAL
from everstep.trainer.cli.options import TORCHRUN, AsJson, refuse, refusing
from everstep.trainer.views.console import console

if TYPE_CHECKING:
    from everstep.elastic.run_files.bad_nodes import NodeRecord
    from everstep.trainer.burn_in.findings import Finding

BadNodesFile = Annotated[
    Path | None,
    typer.Option(
        help="The file of bad nodes. The default is $EVERSTEP_BAD_NODES.", show_default=False
    ),
]

app = typer.Typer(no_args_is_help=True, rich_markup_mode="markdown")


@app.callback()
def _health() -> None:
    """Test this host's GPUs or an allocation's network, and list bad nodes."""


@app.command()
def check(
    config: Annotated[
        Path | None,
        typer.Argument(
            help="A job file. If it is given, the command also checks that the job's etcd answers."
        ),
    ] = None,
    long: Annotated[
        bool,
        typer.Option(
            "--long/--quick",
            help="The long check takes minutes, and also finds rare errors and slow GPUs. The "
            "quick check takes seconds.",
        ),
    ] = False,
    as_json: AsJson = False,
    diagnostics: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=4,
            metavar="LEVEL",
            help="Also run NVIDIA's `dcgmi diag` at this level, if it is installed.",
        ),
    ] = None,
    network: Annotated[
        bool,
        typer.Option(
            "--network",
            help="Test the network instead, with NCCL all-reduces in pairs of nodes. Start the "
            "command on all nodes with srun or torchrun. The first prints the result and has the "
            "exit code, which is 3 if none failed but some could not be tested.",
        ),
    ] = False,
    port: Annotated[
        int, typer.Option(min=1, max=65535, help="The first node's port for `--network`.")
    ] = 29470,
) -> None:
    """Run matmul, memory and communication tests on the GPUs of this host.

    It tests matmuls with known results, 32 MiB of each GPU's memory (512 MiB with `--long`), and
    copies and all-reduces between GPUs. It leaves a GPU alone if nvidia-smi shows a process or over
    1 GiB of used memory on it, so it can run beside a job.

    The check fails if the host has NVIDIA GPUs and torch sees none of them. On a host without any,
    or with an empty CUDA_VISIBLE_DEVICES, it warns and tests only the CPU.

    With `--long`, a GPU counts as slow if it takes 1.5 times as long as the other GPUs or as in its
    earlier checks, which are kept in ~/.cache/everstep/speeds.json.

    The exit code is 0 if all is healthy, 1 if something is slow, 2 if a test failed, and 3 if
    nothing could be tested or a GPU was left alone.
    """
    from everstep.trainer.burn_in.findings import IDLE
    from everstep.trainer.config.file import ConfigError
    from everstep.trainer.config.short_job import load_as_written
    from everstep.trainer.operations.node_checks import (
        check_absent_gpus,
        check_node,
        check_store,
        compare_speeds,
        diagnose,
        exit_code,
    )

    if network and (config or long or diagnostics):
        refuse("--network takes no job file, --long or --diagnostics. Run those checks separately.")
    if Path("/dev/nvidiactl").exists() and not shutil.which("nvidia-smi"):
        typer.echo("WARNING: Without nvidia-smi, GPUs that are in use are tested too.", err=True)
    if network:
        _check_network(port, as_json)
    found: list[Finding] = []

    def add(finding: Finding) -> None:
        found.append(finding)
        if not as_json:
            typer.echo(f"{finding.check}, {finding.device}: {finding.outcome}", err=True)

    if config is not None:
        try:
            add(check_store(load_as_written(config).store))
        except ConfigError as error:
            refuse(str(error))
    for finding in check_node("long" if long else "quick"):
        add(finding)
    if no_gpu := check_absent_gpus(found):
        add(no_gpu)
    in_use = [finding.device for finding in found if finding.check == IDLE]
    if diagnostics is not None:
        add(diagnose(diagnostics, is_idle=not in_use))
    if long:
        found = compare_speeds(found)
    code = exit_code(found) or (3 if in_use else 0)
    _show(found, code, as_json)
    if no_gpu:
        typer.echo(f"WARNING: No GPU was tested, only the CPU: {no_gpu.detail}.", err=True)
    if in_use:
        typer.echo(
            f"WARNING: GPUs that are in use were left alone: {', '.join(in_use)}. To test them, "
            f"first take this node out of its job ({MANUAL}/multi-node.md#draining-a-node).",
            err=True,
        )
    raise typer.Exit(code)


def _check_network(port: int, as_json: bool) -> NoReturn:
    from everstep.elastic.allocation.slurm import slurm_allocation
    from everstep.elastic.allocation.torchrun import torchrun_allocation
    from everstep.trainer.burn_in.findings import BurnInOutcome
    from everstep.trainer.operations.network_check import check_network
    from everstep.trainer.operations.node_checks import exit_code
    from everstep.trainer.operations.node_group import first_host

    how = "--network needs at least two nodes. Start it on all of them, with srun or torchrun."
    has_torchrun = TORCHRUN in os.environ or "PET_NNODES" in os.environ
    try:
        allocation = torchrun_allocation(None) if has_torchrun else slurm_allocation(os.environ)
    except ValueError:
        refuse(how)
    if allocation is None:
        raise typer.Exit  # The node's first process tests all its GPUs.
    if allocation.nodes < 2 or not allocation.is_numbered:
        refuse(how)

    def say(text: str) -> None:
        if allocation.node == 0:
            typer.echo(text, err=True)

    try:
        found = check_network(allocation, port, say)
    except OSError as error:
        refuse(
            f"The network test failed on {allocation.node_name}: {error}. Check that it still runs "
            f"on the first node, that {first_host(allocation)} is that node (see MASTER_ADDR), "
            f"and that --port {port} is free and reachable there."
        )
    if allocation.node:
        raise typer.Exit  # After a failure here, srun might kill the node that has yet to print.
    is_complete = all(it.outcome is not BurnInOutcome.NOT_TESTED for it in found)
    code = exit_code(found) or (0 if is_complete else 3)
    # The bad hosts come last, where a long table leaves them in sight.
    _show(sorted(found, key=lambda it: it.outcome is not BurnInOutcome.HEALTHY), code, as_json)
    raise typer.Exit(code)


def _show(found: list[Finding], code: int, as_json: bool) -> None:
    from rich.markup import escape
    from rich.table import Table

    if as_json:
        typer.echo(
            json.dumps({"exit_code": code, "findings": [asdict(result) for result in found]})
        )
    else:
        table = Table("check", "device", "outcome", "detail")
        for finding in found:
            table.add_row(finding.check, finding.device, finding.outcome, escape(finding.detail))
        console().print(table)


@app.command()
def bad_nodes(
    file: BadNodesFile = None,
    names: Annotated[
        bool, typer.Option("--names", help="Print only the nodes' names, separated by commas.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """List the nodes whose hardware failed in the last 30 days, the worst first.

    For example: `sbatch --exclude="$(everstep health bad-nodes --names)" job.sh`

    Jobs record hardware errors that remove or degrade a GPU, failed checks of health.extra_checks,
    GPUs that fail a burn-in or compute wrongly, and nodes that fall silent. A GPU that takes 1.25
    times as long as its peers counts once it is found slow again, at least an hour later.

    They do not record what software can cause, such as crashes, hangs, a lack of memory or XIDs 13
    and 31, nor nodes that were drained or had a fault injected. If a job loses four nodes within a
    minute, these do not count, because the cause is more likely the network.

    Each line of the file has the node, the time, the kind of failure, the GPU's UUID, the job and
    the evidence. You may add a node's name or a list such as `gpu[301-304]` on a line of its own,
    which never expires. An editor may overwrite what a job has appended in the meantime. The file
    gets its directory's permissions, and only the nodes that run a controller need to see it.
    """
    path, hosts = _read_bad_nodes(file)
    if as_json:
        typer.echo(json.dumps(hosts, default=asdict))
    elif names:
        typer.echo(",".join(hosts))
    else:
        lines = (str(record) for records in hosts.values() for record in records)
        typer.echo("\n".join(lines) or f"{path} lists no bad nodes.")


@app.command()
def forget(
    nodes: Annotated[
        list[str],
        typer.Argument(metavar="NODE...", help="The repaired nodes, such as `gpu[01-04]`."),
    ],
    file: BadNodesFile = None,
) -> None:
    """Take repaired nodes off the list of bad nodes. The file keeps their history."""
    from everstep.elastic.run_files.bad_nodes import REPAIRED, NodeRecord, append_records
    from everstep.elastic.run_files.host_lists import expand_hosts

    path, hosts = _read_bad_nodes(file)
    with refusing(ValueError):
        nodes = expand_hosts(",".join(nodes))
    if unknown := [node for node in nodes if node not in hosts]:
        refuse(f"{path} does not list {', '.join(unknown)}. See `everstep health bad-nodes`.")
    try:
        append_records(path, (NodeRecord(node, time.time(), REPAIRED) for node in nodes))  # noqa: TID251
    except OSError as error:
        refuse(f"{path} cannot be written: {error.strerror}.")
    typer.echo(f"Marked {', '.join(nodes)} as repaired, for jobs that start from now on.")


def _read_bad_nodes(file: Path | None) -> tuple[Path, dict[str, list[NodeRecord]]]:
    from everstep.elastic.run_files.bad_nodes import VARIABLE, find_file, read_bad_nodes

    if (path := find_file(file)) is None:
        refuse(f"No file of bad nodes is named. Set {VARIABLE}, or pass --file.")
    try:
        return path, read_bad_nodes(path, time.time(), partial(typer.echo, err=True))  # noqa: TID251
    except OSError as error:
        refuse(f"{path} cannot be read: {error.strerror}.")
    except LimitExceeded as error:
        refuse(str(error))

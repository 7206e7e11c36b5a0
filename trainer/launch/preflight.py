"""Preflight checks of the machine that a job starts on, run before any process starts.

Each check takes a `Start` and yields its problems, each with a remedy. `missing` runs all checks,
so that every problem is reported at once. Nothing here loads torch: packages are looked up without
being imported, and GPUs are counted by their device files. A check passes if it cannot decide in
this way. Low disk space is not a reason to refuse a job either, because training continues without
its files.
"""

from __future__ import annotations

import asyncio
import errno
import importlib.util
import multiprocessing.util
import os
import resource
import socket
import ssl
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from everstep.elastic.checkpoint.paths import BucketPath, path_of
from everstep.elastic.config.device_rules import RulesRefused, load_rules
from everstep.elastic.config.manual import MANUAL
from everstep.elastic.config.store import StoreConfig
from everstep.elastic.faults.checks import check_launcher
from everstep.elastic.faults.network import NetworkRefused, check_network
from everstep.elastic.faults.schema import Fault, FaultsError
from everstep.elastic.launch import requests
from everstep.elastic.linux.file_systems import is_on_overlay
from everstep.elastic.linux.system_calls import pidfd_open
from everstep.elastic.run_files.run_dir import JOURNAL, LOCK, STEPS
from everstep.elastic.snapshots import host_memory
from everstep.health.events import DeviceId
from everstep.trainer.base.accelerators import accelerator_of
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.versions import outdated_torch
from everstep.trainer.launch.gpu_count import count_accelerators
from everstep.trainer.launch.reading.command_form import missing_program

MAX_DESCRIPTORS: Final = 1 << 17
"""The highest limit of open files to request, even if the hard limit allows more."""
LAST_PORT: Final = 65535
FULL: Final = (errno.ENOSPC, errno.EDQUOT)
LONGEST_SOCKET_PATH: Final = 107
LISTENER: Final = "/listener-12345678"
"""The suffix that multiprocessing appends to its directory for the socket of a fork server."""
NO_HARD_LINKS: Final = (
    "The run directory {} is on a file system without hard links, such as a bucket mount, which "
    "the nodes of a job cannot share safely. Give a --run-dir on NFS, Lustre or the like. --save "
    "may stay on the bucket."
)


@dataclass(frozen=True, slots=True)
class Start:
    """The input of the preflight checks: the part of a job that is to start on this machine."""

    config: RunConfig
    faults: tuple[Fault, ...]
    run_dir: Path
    nodes: range
    """The nodes whose workers will run on this machine."""
    host: str | None = None
    """The address at which other nodes reach these workers, if it is given."""
    whole: bool = False
    """Whether the whole job starts here, with its own key-value store unless store.endpoints is
    set."""


def missing(start: Start) -> list[str]:
    """Run all preflight checks on this machine, and return the problems, each with its remedy."""
    return [problem for check in CHECKS for problem in check(start)]


def overlay_warning(run_dir: Path) -> str:
    """Return a warning if other hosts cannot see the run directory of a multi-node job, or ""."""
    if not is_on_overlay(run_dir):
        return ""
    return (
        f"WARNING: The run directory {run_dir} is on this container's own overlay file system, "
        "which other hosts do not see. Mount shared storage there, or give another --run-dir."
    )


def _kernel(start: Start) -> Iterator[str]:
    if not start.nodes:
        return
    try:
        os.close(pidfd_open(os.getpid()))
    except OSError as error:
        yield str(error.strerror)


def _packages(start: Start) -> Iterator[str]:
    if not start.nodes:
        return
    for module, package in (("torch", "torch"), ("megatron.core", "megatron-core")):
        if not _is_installed(module):
            yield (
                f"The workers need {module}, which is not installed. Install it with: "
                f"python -m pip install {package}"
            )
    if problem := outdated_torch():
        yield problem


def _program(start: Start) -> Iterator[str]:
    if start.nodes and (problem := missing_program(start.config.script.called)):
        yield problem


def _accelerators(start: Start) -> Iterator[str]:
    present = count_accelerators()
    if not start.nodes or present is None:
        return
    config = start.config
    cluster = start.config.cluster
    is_short = start.whole and 0 < present < cluster.devices
    most = len(start.nodes) * cluster.devices_per_node
    if start.whole and cluster.devices <= present < most:
        yield (
            f"parallel.max_replicas: This machine has {present} GPUs, but the job would need "
            f"{most} with {config.parallel.most_replicas} replicas. Lower this setting, or use "
            "more hosts."
        )
    # As under torchrun, a command that is only restarted may need no GPU.
    if present == 0 and not config.megatron.why_no_hooks:
        yield (
            "Megatron needs GPUs, but torch would find none on this machine. Start the job on a "
            "machine with GPUs, or try a tiny model on emulated ones by beginning the command "
            f"with: everstep emulate --gpus {cluster.devices_per_node} --"
        )
    if is_short:
        yield (
            f"This machine has {present} GPUs for {cluster.devices} ranks and spares (--nnodes x "
            "--nproc-per-node), but each needs its own GPU. Lower these options."
        )
        return
    try:
        accelerator_of(DeviceId(start.nodes[0], 0), cluster, present)
    except ValueError as error:
        yield str(error)


def _snapshot_memory(start: Start) -> Iterator[str]:
    config = start.config
    cluster = start.config.cluster
    state_bytes = 0 if config.megatron.without_snapshots else config.megatron.state_bytes
    # A job with checkpoints can do without snapshots, and its ranks will say so.
    if start.nodes and state_bytes and not config.checkpoint.is_on:
        ranks = config.parallel.devices
        here = min(ranks, len(start.nodes) * cluster.devices_per_node)
        if problem := host_memory.problem(state_bytes // ranks, here, cluster.nodes > 1):
            yield f"{problem} The size is estimated from the flags (megatron.state_bytes)."


def _directories(start: Start) -> Iterator[str]:
    if (problem := _unwritable(start.run_dir)) is not None:
        yield f"--run-dir {start.run_dir}: {problem}. Choose another directory."
    if not start.nodes:
        return
    try:
        sockets = multiprocessing.util.get_temp_dir()
    except OSError as error:
        yield (
            f"There is no directory for sockets ({error.strerror}). Set TMPDIR to a writable "
            "directory."
        )
        return
    if len(os.fsencode(sockets + LISTENER)) > LONGEST_SOCKET_PATH:
        yield f"TMPDIR is too long for the paths of sockets ({sockets}). Set it to a shorter path."


def _files_of_the_run(start: Start) -> Iterator[str]:
    """Check that the files of an earlier run, perhaps another user's, are writable."""
    if start.whole or not start.nodes:
        files = (start.run_dir / name for name in (JOURNAL, STEPS, LOCK, "logs", requests.FOLDER))
        read_only = [
            path.name for path in files if os.access(path, os.F_OK) and not os.access(path, os.W_OK)
        ]
        if read_only:
            yield (
                f"--run-dir {start.run_dir}: This user may not write {', '.join(read_only)}. Ask "
                f"their owner to open the run to your group, as {MANUAL}/run-directory.md shows, "
                "or resume in a copy of the directory."
            )


def _unwritable(path: Path) -> str | None:
    """Return why nothing can be written at a path, which need not exist, or None if it can."""
    parent = path.absolute()
    while not parent.exists() and not parent.is_symlink():
        parent = parent.parent
    try:
        Path(tempfile.mkdtemp(dir=parent)).rmdir()
    except OSError as error:
        if error.errno not in FULL:
            return f"Nothing can be written to {parent} ({error.strerror})"
    return None


def _checkpoints(start: Start) -> Iterator[str]:
    """Check by a test write that --save is usable."""
    if not start.nodes or not start.config.checkpoint.is_on:
        return
    save = start.config.checkpoint.location
    path = save.removeprefix("file://")
    if isinstance(bucket := path_of(save), BucketPath):
        try:
            bucket.try_write()
        except OSError as error:
            yield f"--save {save}: Nothing can be written there. {error}."
    elif "://" in path:
        yield f"--save {save}: Give object storage as msc://PROFILE/PATH, with --enable-msc."
    # The components of the path before a `..` may not exist yet. An unwritable run directory may
    # be the only real problem.
    elif not _unwritable(start.run_dir) and (problem := _unwritable(Path(os.path.normpath(path)))):
        yield f"--save {save}: {problem}. Choose another directory."


def _descriptors(start: Start) -> Iterator[str]:
    """Check the hard limit of open files, and raise the soft limit, which children inherit."""
    cluster = start.config.cluster
    workers = len(start.nodes) * cluster.devices_per_node
    # Measured in runs of 4 to 12 workers: an agent holds 4 files for each of its workers, and a
    # worker that uses gloo holds up to 3 for each other worker.
    peers = cluster.devices if workers and count_accelerators() == 0 else 0
    # Any node with workers may come to serve rank 0's TCPStore, to which each rank connects for
    # torch, for votes and for guests.
    each = 1 if start.config.megatron.why_no_hooks else 3
    clients = each * cluster.devices if workers else 0
    needed = 40 + max(4 * workers + clients, 3 * peers, cluster.nodes)
    usual, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    allowed = MAX_DESCRIPTORS if most == resource.RLIM_INFINITY else most
    if allowed < needed:
        yield (
            f"A process of this job needs about {needed:,} open files, but the limit is "
            f"{allowed:,}. Raise the hard limit (ulimit -Hn {needed}, as root, or LimitNOFILE "
            "in the systemd unit of slurmd or containerd), or use fewer devices."
        )
    elif usual != resource.RLIM_INFINITY:
        wanted = max(usual, needed, min(allowed, MAX_DESCRIPTORS))
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, most))


def _ports(start: Start) -> Iterator[str]:
    if start.host is None:
        return
    try:
        family, kind, protocol, _, address = socket.getaddrinfo(
            start.host, 0, type=socket.SOCK_STREAM
        )[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.bind(address)
            probe.listen()
    except OSError as error:
        remedy = (
            "Bring the loopback interface up."
            if start.whole
            else "Set --host to an address of this machine."
        )
        yield (
            f"Other processes cannot connect to this machine at {start.host}, because no port can "
            f"be opened there ({error.strerror}). {remedy}"
        )


def _store(start: Start) -> Iterator[str]:
    """Check that etcd answers, or can be started."""
    store = start.config.store
    if store.kind != "etcd" or not start.whole:
        # A single process waits for the store, because cluster managers start everything at once.
        return
    try:
        if store.endpoints:
            asyncio.run(_reach(store))
        else:
            from everstep.elastic.store.private_etcd import find_etcd

            find_etcd()
    except (ValueError, RuntimeError) as error:
        yield str(error)


def _metrics(start: Start) -> Iterator[str]:
    """Check that the Prometheus client is installed, and that the metrics ports are free."""
    metrics = start.config.metrics
    if start.whole or not start.nodes:
        ports = {"metrics.port": metrics.port}
        if start.whole and start.config.store.kind == "etcd" and metrics.agent_port:
            ports |= {
                f"metrics.agent_port + {node}": metrics.agent_port + node for node in start.nodes
            }
    else:
        ports = {"metrics.agent_port": metrics.agent_port}
    used = {name: port for name, port in ports.items() if port}
    if max(used.values(), default=0) > LAST_PORT or len({*used.values()}) < len(used):
        listed = ", ".join(f"{port} ({name})" for name, port in used.items())
        yield (
            f"metrics: The ports would be {listed}. Choose metrics.port and metrics.agent_port so "
            f"that all ports differ and none exceeds {LAST_PORT}."
        )
        return
    if used and not _is_installed("prometheus_client"):
        name = next(iter(used))
        yield (
            f"{name}: Metrics need prometheus-client. Install it with: python -m pip install "
            "'everstep[metrics]'"
        )
        return
    for name, port in used.items():
        try:
            family, kind, _, _, address = socket.getaddrinfo(
                metrics.address, port, type=socket.SOCK_STREAM
            )[0]
            with socket.socket(family, kind) as probe:
                # The server sets this too, so a recently closed port counts as free.
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(address)
        except (OSError, OverflowError) as error:
            reason = getattr(error, "strerror", None) or error
            yield (
                f"{name}: Nothing can listen on port {port} of metrics.address {metrics.address} "
                f"({reason}). Choose another port, or 0 for no metrics."
            )
    if used and metrics.cert is not None:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        try:
            context.load_cert_chain(metrics.cert, metrics.key)
            if metrics.client_ca is not None:
                context.load_verify_locations(metrics.client_ca)
        except OSError as error:
            yield (
                "metrics.cert, metrics.key, metrics.client_ca: These files cannot be used "
                f"({error.strerror or error}). Give PEM files that this user can read."
            )


def _kubernetes(start: Start) -> Iterator[str]:
    if start.config.kubernetes.watch and not _is_installed("kubernetes"):
        yield (
            "kubernetes.watch needs the Kubernetes client. Run "
            "python -m pip install 'everstep[kubernetes]', or set kubernetes.watch: false."
        )


def _faults(start: Start) -> Iterator[str]:
    if start.whole:
        try:
            check_launcher(start.faults, start.config.store)
            if start.config.faults.partitions:
                check_network()
        except (FaultsError, NetworkRefused) as error:
            yield str(error)


def _hardware_rules(start: Start) -> Iterator[str]:
    health = start.config.health
    try:
        load_rules(health.policy)
    except RulesRefused as error:
        yield str(error)
    for check in health.extra_checks if start.nodes else ():
        module, _, name = check.partition(":")
        if not name or not _is_installed(module):
            yield (
                f"health.extra_checks: {check} was not found. Write package.module:callable, with "
                "a module that every node can import."
            )


CHECKS: Final[tuple[Callable[[Start], Iterator[str]], ...]] = (
    _kernel,
    _packages,
    _program,
    _accelerators,
    _snapshot_memory,
    _directories,
    _files_of_the_run,
    _checkpoints,
    _descriptors,
    _ports,
    _store,
    _metrics,
    _kubernetes,
    _faults,
    _hardware_rules,
)


def _is_installed(module: str) -> bool:
    try:
        return importlib.util.find_spec(module) is not None
    except ModuleNotFoundError:
        return False


async def _reach(store: StoreConfig) -> None:
    """Open and close the key-value store, to raise any connection error."""
    from everstep.elastic.store.open import open_store

    async with open_store(store, Path(os.devnull)):
        pass

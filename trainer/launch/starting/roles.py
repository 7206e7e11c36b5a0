"""Runs a controller or an agent of a multi-node job, and sends it stop and drain requests."""

from __future__ import annotations

import asyncio
import os
import re
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from everstep.elastic.agent.events import Departure
from everstep.elastic.agent.fork_server import leave_signals_to_parent
from everstep.elastic.config.cluster import nodes_for
from everstep.elastic.controller.base.events import Finish
from everstep.elastic.launch.joining import next_launch, stored_relaunch
from everstep.elastic.launch.signals import on_stop_signals, outlive_terminal
from everstep.elastic.launch.start_watch import StartWatch
from everstep.elastic.launch.stored_job import end_job, nodes_on_host, request_drain
from everstep.elastic.linux.file_systems import has_hard_links
from everstep.elastic.linux.system_calls import end_with
from everstep.elastic.protocol.messages import Relaunch, Stop
from everstep.elastic.run_files.output import STDOUT
from everstep.elastic.store.job_address import JobAddress, trust
from everstep.elastic.store.port import StoreRefused, StoreUnavailable
from everstep.trainer.config.derived_settings import relaunched
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.short_job import ShortJob
from everstep.trainer.launch.preflight import NO_HARD_LINKS, overlay_warning
from everstep.trainer.launch.process_role import Role
from everstep.trainer.launch.reading.early_settings import (
    given_settings,
    read_with_code,
    retry_seconds,
)
from everstep.trainer.launch.reading.job_code import STORE_SECONDS, join_stored_job
from everstep.trainer.launch.reading.job_file import JobFile
from everstep.trainer.launch.reading.read_job import with_faults
from everstep.trainer.launch.reading.shared_job import for_agent, for_controller
from everstep.trainer.launch.starting.head_start import importing_ahead_for_file
from everstep.trainer.launch.starting.prepare import prepare
from everstep.trainer.views.job_output import shown_leader, shown_node

NODE_VARIABLES = ("EVERSTEP_NODE", "JOB_COMPLETION_INDEX")
"""The environment variables that may contain the number of an agent's node."""
KUBE_NODE = "EVERSTEP_KUBE_NODE"
"""The environment variable with the name of the Kubernetes node on which an agent runs."""


def read_job_file(path: Path, overrides: Sequence[str]) -> JobFile:
    """Read a job file, and wait for its storage if that fails. Raises ConfigError or OSError."""
    watch = StartWatch([path.parent], retry_seconds(given_settings(overrides)))
    return watch.outlast(partial(JobFile.read, path, overrides))


def run_controller(
    file: JobFile,
    faults_file: Path | None,
    run_dir: Path,
    name: str | None,
    notify: Callable[[str], None],
    *,
    lingers: bool = False,
    joins: bool = False,
) -> Finish | None:
    """Run a controller, and return how the job ended, or None if the controller was stopped
    first."""
    from everstep.elastic.allocation.launch_info import VARIABLE, have_met_again, with_launch_info
    from everstep.elastic.launch.kube_pods import AgentPods
    from everstep.elastic.launch.serve import serve_controller

    is_launched = _end_with_parent()
    outlive_terminal()
    started = file.as_started(notify) if joins else file
    written = started.loaded()
    _check_endpoints(written, "controller")
    watch = StartWatch([run_dir], retry_seconds(started.settings), "This controller")
    has_launcher = is_launched or VARIABLE in os.environ
    if not has_launcher:
        watch.outlast(partial(_warn_of_run_dir, run_dir, notify))
    config = for_controller(written, run_dir, notify) if isinstance(written, ShortJob) else written
    config, faults = watch.outlast(partial(with_faults, config, faults_file))
    watch.outlast(partial(join_stored_job, config, run_dir))
    if is_launched:
        leave_signals_to_parent()
    role = Role(
        has_controller=True, is_launched=is_launched, is_relaunch=have_met_again(os.environ)
    )
    own = name or f"{socket.gethostname()}-{os.getpid()}"
    pods = AgentPods.find(config.kubernetes, os.environ)

    def launch(config: RunConfig) -> object:
        run = watch.read(partial(prepare, config, faults, run_dir, role)).run
        run = replace(run, file=started.shared) if joins else run
        trust(config.store)
        run = replace(run, address=JobAddress.of(run.job, config.store, run.lease_seconds))
        run = with_launch_info(run, os.environ)
        # A launcher shows the journal itself.
        silent = nullcontext(lambda _: None)
        with silent if is_launched else shown_leader(run, own, pods, notify) as listener:
            return asyncio.run(
                serve_controller(run, config.store, own, notify, listener, pods, lingers=lingers)
            )

    ended = launch(config) if has_launcher else _launch_as_asked(launch, config, started, notify)
    return ended if isinstance(ended, Finish) else None


def run_agent(
    file: JobFile,
    faults_file: Path | None,
    run_dir: Path,
    node: int,
    host: str | None,
    notify: Callable[[str], None],
    *,
    lingers: bool = False,
    joins: bool = False,
) -> Stop | Departure | None:
    """Run a node's agent until the job is over or the node's work is handed over.

    Returns None if the agent was asked to end at once. Raises ValueError if the job has no such
    node.
    """
    from everstep.elastic.launch.serve import serve_agent
    from everstep.elastic.linux.addresses import node_address, snapshot_hosts

    is_launched = _end_with_parent()
    outlive_terminal()
    started = file.as_started(notify) if joins else file
    written = started.loaded()
    _check_endpoints(written, "agent")
    watch = StartWatch([run_dir], retry_seconds(started.settings), "This agent")
    role = Role(range(node, node + 1), host, is_launched=is_launched)

    def launch(config: RunConfig) -> object:
        # The file has changed, or the job has lost parallel.max_replicas along with its hooks.
        if node >= nodes_for(config.cluster, config.parallel):
            notify(f"The running job has no node {node}, so this agent stays idle until SIGTERM.")
            return asyncio.run(_until_signal())
        run = watch.read(partial(prepare, config, faults, run_dir, role)).run
        run = replace(run, file=started.shared) if joins else run
        etcd = config.store.endpoints[0].rpartition(":")[0]
        own = host or node_address(config.cluster.network, etcd, os.environ)
        # A wrong name must fail before the job's settings are stored.
        snapshot_hosts(own, config.cluster.network, config.cluster.snapshot_network)
        kube_node = os.environ.get(KUBE_NODE, "")
        # A launcher shows the ranks' log itself.
        shown = nullcontext(notify) if is_launched else shown_node(run.logs, node, STDOUT, notify)
        with shown as say:
            return asyncio.run(
                serve_agent(run, config.store, node, own, say, lingers=lingers, kube_node=kube_node)
            )

    # The agents of one launcher share a host, so their GPUs are not the first ones.
    with importing_ahead_for_file(started.settings, None if is_launched else run_dir):
        if isinstance(written, ShortJob):
            config = read_with_code(watch, partial(for_agent, written, run_dir))
        else:
            config = written
        config, faults = watch.outlast(partial(with_faults, config, faults_file))
        if started is file and config.megatron.facts_from == "read":
            _check_node(config, node)
        watch.outlast(partial(join_stored_job, config, run_dir))
        ended = launch(config) if is_launched else _launch_as_asked(launch, config, started, notify)
    return ended if isinstance(ended, Stop | Departure) else None


def _warn_of_run_dir(run_dir: Path, notify: Callable[[str], None]) -> None:
    if warning := overlay_warning(run_dir):
        notify(warning)
    # These processes meet in etcd, so such a job does run. `prepare` reports any error.
    with suppress(OSError):
        if not has_hard_links(next(it for it in (run_dir, *run_dir.parents) if it.is_dir())):
            notify(f"WARNING: {NO_HARD_LINKS.format(run_dir)}")


def _launch_as_asked(
    launch: Callable[[RunConfig], object],
    config: RunConfig,
    file: JobFile,
    notify: Callable[[str], None],
) -> object:
    """Take part in the job's present launch and in those that it asks for. Return the last end."""
    from everstep.elastic.launch.serve import reached, relaunch_in
    from everstep.elastic.store.open import open_store

    async def present_request() -> Relaunch | None:
        async with asyncio.timeout(STORE_SECONDS), open_store(config.store, Path(os.devnull)) as at:
            return await stored_relaunch(at, config.job)

    async def next_request() -> Relaunch | None:
        async with reached(config.store, Path(os.devnull), notify) as store:
            return await next_launch(store, config.job, file.shared)

    request = None
    # A problem with the store recurs when the process joins, and is reported then.
    with suppress(OSError, StoreUnavailable, StoreRefused):
        request = asyncio.run(present_request())
    while True:
        ended = launch(relaunched(config, request) if request else config)
        request = asyncio.run(next_request()) if relaunch_in(ended) else None
        if request is None:
            return ended
        notify(f"Job {config.job} is launched again, because {request.reason}.")


def node_number(node: str, environment: Mapping[str, str], host_name: str) -> int:
    """Return the node number that --node gives. For ``auto``, get it from the cluster manager.

    Raises ValueError if there is no valid number.
    """
    if node.isdecimal():
        return int(node)
    if node != "auto":
        raise ValueError(f"--node {node}: Write a number, or auto.")
    found = {name: environment.get(name) for name in NODE_VARIABLES}
    for name, value in found.items():
        if value is not None and not value.isdecimal():
            raise ValueError(f"--node auto: {name} is {value!r}, but must be a number.")
        if value is not None:
            return int(value)
    # SLURM_NODEID is 0 on every node that has a job step or an allocation of its own.
    if environment.get("SLURM_STEP_NUM_NODES", "1") != "1":
        return int(environment["SLURM_NODEID"])
    if number := re.search(r"\d+$", host_name):
        return int(number[0])
    missing = ", ".join(found)
    raise ValueError(
        f"--node auto: {missing} are not set, and the host name {host_name} does not end with a "
        "number. Set one of these variables, or give --node a number."
    )


def stop_job(
    config: RunConfig,
    notify: Callable[[str], None],
    *,
    wait: bool,
    save: bool | None,
    name: str = "",
) -> None:
    """Stop a job through its key-value store. See `end_job`."""
    from everstep.elastic.store.open import open_store

    lease_seconds = max(config.health.lease_seconds, config.health.leader_lease_seconds)
    grace = config.checkpoint.grace_seconds

    async def end() -> None:
        async with open_store(config.store, Path(os.devnull)) as store:
            await end_job(
                store,
                config.job,
                lease_seconds,
                notify,
                wait=wait,
                save=save,
                save_seconds=grace,
                name=name,
                has_hooks=not config.megatron.why_no_hooks,
            )

    asyncio.run(end())


def drain_node(config: RunConfig, node: str, reason: str) -> list[int]:
    """Ask a job to move its work off `node`, a number or a host name. Return the nodes' numbers.

    An empty `reason` returns the node to service. Raises ValueError if the job or the node does not
    exist, or if the store cannot be used.
    """
    from everstep.elastic.store.open import open_store

    _check_endpoints(config, "drain")
    is_number = re.fullmatch(r"[+-]?\d+", node.strip())
    if is_number:
        _check_node(config, int(node))

    async def ask() -> list[int]:
        async with open_store(config.store, Path(os.devnull)) as store:
            numbers = [int(node)] if is_number else await nodes_on_host(store, config.job, node)
            for number in numbers:
                await request_drain(store, config.job, number, reason)
            return numbers

    return asyncio.run(ask())


async def _until_signal() -> None:
    received = asyncio.Event()
    on_stop_signals(lambda _number: received.set())
    await received.wait()


def _check_node(config: RunConfig, node: int) -> None:
    nodes = config.cluster.nodes
    most = nodes_for(config.cluster, config.parallel)
    if not 0 <= node < most:
        optional = f", and up to {most} with parallel.max_replicas" if most > nodes else ""
        raise ValueError(
            f"There is no node {node}. The job has cluster.nodes = {nodes}{optional}, numbered "
            "from 0."
        )


def _check_endpoints(config: RunConfig | ShortJob, command: str) -> None:
    if config.store.kind != "etcd" or not config.store.endpoints:
        raise ValueError(
            f"This job is local to one machine, but `everstep {command}` is for a job whose nodes "
            "share an etcd. Set store.kind: etcd and store.endpoints: [host:port, ...]."
        )


def _end_with_parent() -> bool:
    """Make this process exit when its parent launcher does. Return whether it has such a parent."""
    from everstep.elastic.launch.processes import PARENT

    parent = os.environ.pop(PARENT, None)
    if parent is not None and not end_with(int(parent)):
        raise RuntimeError("The launcher that started this process has exited.")
    return parent is not None

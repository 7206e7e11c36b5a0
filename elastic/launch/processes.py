"""A run of many processes on one machine: etcd, controllers and agents, started by the launcher.

The launcher starts what would be started on many hosts elsewhere, the same commands with the same
arguments, and does what a cluster manager does there: it restarts a process that is killed before
the job is over (`elastic.launch.process_keeper`). An agent that left on request is not restarted,
and the job goes on without it, unless the launcher asked as the job was scaled down. It injects the
faults of components (`elastic.launch.component_faults`) and shows the progress that the run's files
record. A slow launcher slows nothing. If it dies, all its processes end with it.

All processes reach each other over the loopback interface, unless a fault is to cut nodes off from
each other: then the run has a private network.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from asyncio import FIRST_COMPLETED
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

from everstep.elastic.config.store import StoreConfig
from everstep.elastic.faults.network import Loopback, Network, PrivateNetwork
from everstep.elastic.faults.schema import FaultInjection
from everstep.elastic.launch.component_faults import ComponentFaults, follow
from everstep.elastic.launch.init_process import init_duties
from everstep.elastic.launch.injections import pass_healed, pass_injected
from everstep.elastic.launch.job_end import END_SECONDS, JobEnd, cancel
from everstep.elastic.launch.local import RunResult
from everstep.elastic.launch.local_nodes import follow_size
from everstep.elastic.launch.metrics import ProcessMetrics
from everstep.elastic.launch.notices import pass_notices
from everstep.elastic.launch.process_keeper import ProcessKeeper, ProcessRefused, ProcessSpec
from everstep.elastic.launch.run_spec import RunSpec
from everstep.elastic.launch.signals import StopHandler, stop_signals
from everstep.elastic.launch.stored_job import claimed
from everstep.elastic.protocol.journal.job import FinishEntry
from everstep.elastic.protocol.journal.notices import LauncherNotice
from everstep.elastic.protocol.messages import Stop, StopRequested
from everstep.elastic.run_files.journal import Listener
from everstep.elastic.run_files.lines import read_journal, read_summary
from everstep.elastic.run_files.output import log_error
from everstep.elastic.run_files.tail import RunTail
from everstep.elastic.store.etcd import open_etcd
from everstep.elastic.store.job_clock import join_clock
from everstep.elastic.store.port import StoreRefused, StoreUnavailable
from everstep.elastic.store.private_etcd import EtcdFailed, PrivateEtcd

PARENT = "EVERSTEP_PARENT"
"""Environment variable with the launcher's process id, for processes that must end with it."""

MakeSpecs = Callable[[tuple[str, ...], Network], list[ProcessSpec]]
"""The processes of the run, given the endpoints of the store and the network of the nodes."""


def run_processes(
    run: RunSpec,
    config: StoreConfig,
    make_specs: MakeSpecs,
    environment: Mapping[str, str],
    listener: Listener,
) -> RunResult:
    """Run to the end; SIGINT and SIGTERM end the job, the first one with a checkpoint.

    `environment` is added to that of the processes. Raises OtherJob if the store holds another run
    of this job, and what opening the store raises.
    """
    with contextlib.closing(_network(run)) as network:
        return asyncio.run(_run(network, run, config, make_specs, environment, listener))


def _network(run: RunSpec) -> Network:
    cuts = run.may_be_cut or any(fault.kind is FaultInjection.PARTITION for fault in run.faults)
    return PrivateNetwork(set(run.all_nodes)) if cuts else Loopback()


async def _run(
    network: Network,
    run: RunSpec,
    config: StoreConfig,
    make_specs: MakeSpecs,
    environment: Mapping[str, str],
    listener: Listener,
) -> RunResult:
    run.logs.mkdir(parents=True, exist_ok=True)
    tail = RunTail(run.run_dir, listener)
    loop, starting = asyncio.get_running_loop(), asyncio.current_task()
    assert starting is not None
    for number in stop_signals():
        loop.add_signal_handler(number, starting.cancel)

    def notify(text: str) -> None:
        listener(LauncherNotice(says=text))

    opened = open_etcd(config, run.logs / "etcd.log", network.host)
    async with init_duties(), contextlib.AsyncExitStack() as held:
        try:
            store, endpoints, etcd = await held.enter_async_context(opened)
            await held.enter_async_context(claimed(store, run.job, run.lease_seconds, notify))
            clock = await join_clock(store, run.job)
            if run.restart is not None:
                await run.restart.prepare(store, run.job)
                run.restart.record(run.run_dir, len(run.devices), clock)
        except asyncio.CancelledError:
            return RunResult("interrupted", "the launcher was stopped before the job began", {})
        end = JobEnd(store, run.job, endpoints)
        handler = StopHandler(end.request, listener, saves=run.checkpoint.is_on)
        for number in stop_signals():
            loop.add_signal_handler(number, handler, number)
        whole = {**os.environ, **environment, PARENT: str(os.getpid())}
        processes = {
            spec.name: ProcessKeeper(spec, run.logs, whole)
            for spec in make_specs(endpoints, network)
        }

        def switch(node: int, on: bool) -> None:
            processes[f"agent{node}"].switch(on)

        for node in run.all_nodes[run.cluster.nodes :]:
            switch(node, False)
        strikes = ComponentFaults(run.faults_left, run.job, store, processes, etcd, network, clock)
        metrics = ProcessMetrics(run, run.metrics.port)
        noting = pass_notices(store, run.job, metrics.beside(listener))
        beside = [
            asyncio.create_task(noting),
            asyncio.create_task(follow_size(run, store, switch)),
            asyncio.create_task(pass_injected(store, run.job, strikes.add)),
            asyncio.create_task(pass_healed(store, run.job, strikes.heal)),
        ]
        if etcd is not None:
            keeping = _keep_etcd(etcd, run.logs / "etcd.log", end, notify)
            beside.append(asyncio.create_task(keeping))
        try:
            async with metrics.served(clock.now, lambda: True):
                await _run_until_over(processes, strikes, tail, end, run.logs)
                metrics.job_is_over = True
        finally:
            await cancel(*beside)
            await end.close()
    tail.deliver()
    if end.cut_off.done():
        return end.cut_off.result()
    return _read_end(run.run_dir, None if end.over.cancelled() else end.over.result())


async def _keep_etcd(
    etcd: PrivateEtcd, log: Path, end: JobEnd, notify: Callable[[str], None]
) -> None:
    """Start etcd again whenever it ends, and end the run where that fails."""
    try:
        await etcd.keep(lambda how: notify(f"etcd ended ({how}), and is started again"))
    except EtcdFailed as error:
        end.end_without_store(f"etcd is gone and does not start again: {error}; {log}", "failed")


async def _run_until_over(
    processes: Mapping[str, ProcessKeeper],
    strikes: ComponentFaults,
    tail: RunTail,
    end: JobEnd,
    logs: Path,
) -> None:
    """Run the processes until the job is over, and then until they have ended."""
    running = {asyncio.create_task(each.run()): each for each in processes.values()}
    polling = asyncio.create_task(follow(tail, strikes))
    try:
        await _wait_until_ended({end.over, end.cut_off, polling}, running)
        for task in (polling, *running):
            if task.done() and (error := task.exception()) is not None:
                end.request(StopRequested(_described(error, logs), "failed"))
        await end.wait()
        for process in processes.values():
            process.end_restarts()
        strikes.heal_all()
        if not end.cut_off.done():
            await asyncio.wait(running, timeout=END_SECONDS)
    finally:
        await cancel(polling, *running)


def _described(error: BaseException, logs: Path) -> str:
    """An error that ends the run; one that nobody expected leaves its traceback in the logs."""
    expected = isinstance(error, ProcessRefused | StoreUnavailable | StoreRefused)
    return str(error) if expected else log_error(error, logs)


async def _wait_until_ended(
    ends: Collection[asyncio.Future[Any]],
    running: Mapping[asyncio.Task[None], ProcessKeeper],
) -> None:
    """Return when one of `ends` is there, or when a process ended with which the run does."""
    waiting = {*ends, *running}
    while True:
        ended, waiting = await asyncio.wait(waiting, return_when=FIRST_COMPLETED)
        for each in ended:
            process = running.get(each) if isinstance(each, asyncio.Task) else None
            if process is None or not process.has_left or each.exception() is not None:
                return


def _read_end(run_dir: Path, stop: Stop | None) -> RunResult:
    summary = read_summary(run_dir)
    if not summary and stop is not None:
        ended = f"{stop.outcome}: {stop.reason}"
        return RunResult("failed", f"{ended}; but its files in {run_dir} are not complete", {})
    if not summary:
        return RunResult("failed", f"no controller finished the run; see {run_dir / 'logs'}", {})
    reasons = [entry.reason for entry in read_journal(run_dir) if isinstance(entry, FinishEntry)]
    return RunResult(summary["outcome"], reasons[-1] if reasons else "", summary)

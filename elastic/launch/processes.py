"""A single-machine run with etcd, controllers and agents as separate processes.

The launcher starts the same commands, with the same arguments, that a multi-node job runs on its
hosts. Like a cluster manager, it restarts a process that is killed before the job is over
(`elastic.launch.process_keeper`). An agent that left on request is not restarted, and the job
continues without it, unless the launcher itself stopped the agent to scale the job down. The
launcher also injects component faults (`elastic.launch.component_faults`), and displays the
progress that the run's files record. A slow launcher does not slow the job. If the launcher dies,
all its processes die with it.

The processes communicate over the loopback interface. If a fault is to partition the nodes, the run
gets a private network instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from asyncio import FIRST_COMPLETED
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from everstep.elastic.config.store import StoreConfig
from everstep.elastic.faults.network import Loopback, Network, PrivateNetwork
from everstep.elastic.faults.schema import FaultInjection
from everstep.elastic.launch.component_faults import ComponentFaults, follow
from everstep.elastic.launch.init_process import init_duties
from everstep.elastic.launch.injections import pass_healed, pass_injected
from everstep.elastic.launch.installed_files import avoid_installed_files
from everstep.elastic.launch.job_end import END_SECONDS, JobEnd
from everstep.elastic.launch.last_writes import LastWrites
from everstep.elastic.launch.local import RunResult
from everstep.elastic.launch.local_nodes import follow_size
from everstep.elastic.launch.metrics import ProcessMetrics
from everstep.elastic.launch.notices import pass_notices
from everstep.elastic.launch.process_keeper import ProcessKeeper, ProcessRefused, ProcessSpec
from everstep.elastic.launch.run_spec import RunSpec, record_restart
from everstep.elastic.launch.signals import StopHandler, on_stop_signals
from everstep.elastic.launch.stored_job import claimed
from everstep.elastic.leader.last_resort import LastResort
from everstep.elastic.leader.notifier import has_told_end
from everstep.elastic.linux.tasks import cancel
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.notices import LauncherNotice
from everstep.elastic.protocol.messages import Stop, StopRequested
from everstep.elastic.run_files.brief_journal import read_brief_journal
from everstep.elastic.run_files.journal import Listener
from everstep.elastic.run_files.lines import read_summary
from everstep.elastic.run_files.output import log_error
from everstep.elastic.run_files.own_errors import ErrorLog
from everstep.elastic.run_files.tail import RunTail
from everstep.elastic.run_files.time_breakdown import StepLine
from everstep.elastic.store.etcd import open_etcd
from everstep.elastic.store.job_clock import join_clock
from everstep.elastic.store.port import StoreRefused, StoreUnavailable
from everstep.elastic.store.private_etcd import EtcdFailed, PrivateEtcd

PARENT = "EVERSTEP_PARENT"
"""Environment variable with the launcher's process id, for processes that must end with it."""

MakeSpecs = Callable[[tuple[str, ...], Network], list[ProcessSpec]]
"""A function that returns the run's processes, given etcd's endpoints and the nodes' network."""


def run_processes(
    run: RunSpec,
    config: StoreConfig,
    make_specs: MakeSpecs,
    environment: Mapping[str, str],
    listener: Listener,
) -> RunResult:
    """Run a job to its end. SIGINT or SIGTERM ends it, the first time with a checkpoint.

    `environment` is added to the processes' environment. Raises OtherJob if the store has another
    run of this job, and any error from opening the store.
    """
    avoid_installed_files()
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
    errors = ErrorLog(run.logs)

    def show(entry: JournalEntry | StepLine) -> None:
        with errors.contained("Showing the job's progress"):
            listener(entry)

    tail = RunTail(run.run_dir, show)
    starting = asyncio.current_task()
    assert starting is not None
    on_stop_signals(lambda _number: starting.cancel())

    def notify(text: str) -> None:
        listener(LauncherNotice(says=text))

    opened = open_etcd(config, run.logs / "etcd.log", network.host)
    async with init_duties(), contextlib.AsyncExitStack() as held:
        try:
            store, endpoints, etcd = await held.enter_async_context(opened)
            await held.enter_async_context(claimed(store, run.job, run.lease_seconds, notify))
            clock = await join_clock(store, run.job)
            began_at = clock.now()
            if run.restart is not None:
                await run.restart.prepare(store, run.job)
                record_restart(run, clock)
        except asyncio.CancelledError:
            return RunResult("interrupted", "the launcher was stopped before the job began", {})
        end = JobEnd(store, run.job, endpoints)
        handler = StopHandler(end.request, listener, saves=run.may_save, action=run.at_stop)
        on_stop_signals(handler)
        last_writes = LastWrites(run.last_write_seconds, lambda: handler.has_received, notify)
        await_journal = partial(last_writes.await_journal, store, run)
        variables = {**os.environ, **environment, PARENT: str(os.getpid())}
        processes: dict[str, ProcessKeeper] = {}
        for spec in make_specs(endpoints, network):
            is_agent = bool(spec.leave_codes)
            last_resort = None if is_agent else LastResort(store, run.job, spec.name)
            processes[spec.name] = ProcessKeeper(spec, run.logs, variables, last_resort)

        def switch(node: int, on: bool) -> None:
            processes[f"agent{node}"].switch(on)

        for node in run.all_nodes[run.cluster.nodes :]:
            switch(node, False)
        injector = ComponentFaults(run.faults_left, run.job, store, processes, etcd, network, clock)
        metrics = ProcessMetrics(run, run.metrics.port)
        noting = pass_notices(store, run.job, metrics.wrap_listener(listener))
        background = [
            asyncio.create_task(noting),
            asyncio.create_task(follow_size(run, store, switch)),
            asyncio.create_task(pass_injected(store, run.job, injector.add)),
            asyncio.create_task(pass_healed(store, run.job, injector.heal)),
        ]
        if etcd is not None:
            keeping = _keep_etcd(etcd, run.logs / "etcd.log", end, notify)
            background.append(asyncio.create_task(keeping))
        try:
            async with metrics.served(clock.now, lambda: True):
                await _run_until_over(processes, injector, tail, end, run, await_journal)
                await last_writes.await_logs()
                relaunch = end.over.result().relaunch if end.over.done() else None
                metrics.job_is_over = relaunch is None
                is_told = run.notify is not None and await has_told_end(store, run.job)
        finally:
            await cancel(*background)
            await end.close()
    tail.deliver()
    if end.cut_off.done():
        return end.cut_off.result()
    result = _read_end(run.run_dir, began_at, None if end.over.cancelled() else end.over.result())
    return replace(result, relaunch=None if handler.has_received else relaunch, is_told=is_told)


async def _keep_etcd(
    etcd: PrivateEtcd, log: Path, end: JobEnd, notify: Callable[[str], None]
) -> None:
    """Restart etcd whenever it exits, and end the run if the restart fails."""
    try:
        await etcd.keep(lambda how: notify(f"etcd exited ({how}). Restarting it."))
    except EtcdFailed as error:
        end.end_without_store(f"etcd could not be restarted (see {log}): {error}", "failed")


async def _run_until_over(
    processes: Mapping[str, ProcessKeeper],
    injector: ComponentFaults,
    tail: RunTail,
    end: JobEnd,
    run: RunSpec,
    await_journal: Callable[[], Awaitable[None]],
) -> None:
    """Run the processes until the job is over, and then wait for them to exit."""
    running = {asyncio.create_task(keeper.run()): keeper for keeper in processes.values()}
    polling = asyncio.create_task(follow(tail, injector))
    try:
        await _wait_until_ended({end.over, end.cut_off, polling}, running)
        for task in (polling, *running):
            if task.done() and (error := task.exception()) is not None:
                end.request(StopRequested(_error_message(error, run.logs), "failed"))
        await end.wait()
        for process in processes.values():
            process.end_restarts()
        injector.heal_all()
        if end.over.done():
            seconds = END_SECONDS + run.exit_seconds(end.over.result().outcome)
            _, left = await asyncio.wait(running, timeout=seconds)
            if left:
                await await_journal()
        elif run.save:
            # No leader has ended the job, so the agents save on their own.
            agents = [task for task, keeper in running.items() if keeper.spec.leave_codes]
            for task in agents:
                running[task].send(signal.SIGTERM)
            await asyncio.wait(agents, timeout=run.exit_seconds("failed"))
        elif not end.cut_off.done():
            await asyncio.wait(running, timeout=END_SECONDS)
    finally:
        await cancel(polling, *running)


def _error_message(error: BaseException, logs: Path) -> str:
    """Return the message of an error that ends the run. Logs the traceback if it is unexpected."""
    expected = isinstance(error, ProcessRefused | StoreUnavailable | StoreRefused)
    return str(error) if expected else log_error(error, logs)


async def _wait_until_ended(
    ends: Collection[asyncio.Future[Any]],
    running: Mapping[asyncio.Task[None], ProcessKeeper],
) -> None:
    """Wait until one of `ends` is done, or until a process exits in a way that ends the run."""
    waiting = {*ends, *running}
    while True:
        ended, waiting = await asyncio.wait(waiting, return_when=FIRST_COMPLETED)
        for future in ended:
            process = running.get(future) if isinstance(future, asyncio.Task) else None
            if process is None or not process.has_left or future.exception() is not None:
                return


def _read_end(run_dir: Path, began_at: float, stop: Stop | None) -> RunResult:
    with contextlib.suppress(OSError):
        finish = read_brief_journal(run_dir).finish
        # If this launch could write nothing at all, the entry is that of the previous one.
        if finish is not None and finish.at >= began_at:
            return RunResult(finish.outcome, finish.reason, read_summary(run_dir))
    if stop is not None:
        ended = f"{stop.outcome}: {stop.reason}"
        return RunResult("failed", f"the run's files in {run_dir} are incomplete ({ended})", {})
    return RunResult("failed", f"no controller finished the run (see {run_dir / 'logs'})", {})

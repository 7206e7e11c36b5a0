"""A single-machine run whose controller, agents and store share the launcher's event loop.

The launcher runs the same components as a multi-node job, with the same messages: one agent per
simulated node, an in-memory store, and one worker process per device. It returns only after all
processes have exited, whether the job completed, halted or was interrupted by a signal.
"""

from __future__ import annotations

import asyncio
import os
import signal
from dataclasses import dataclass
from functools import partial
from typing import Any

from everstep.elastic.agent.agent import Agent
from everstep.elastic.agent.spawn import Spawner
from everstep.elastic.controller.base.events import Finish
from everstep.elastic.faults.network import Loopback
from everstep.elastic.launch.component_faults import ComponentFaults, follow, launcher_faults
from everstep.elastic.launch.init_process import init_duties
from everstep.elastic.launch.injections import relayed
from everstep.elastic.launch.installed_files import avoid_installed_files
from everstep.elastic.launch.last_writes import LastWrites
from everstep.elastic.launch.local_nodes import LocalNode, follow_size
from everstep.elastic.launch.metrics import ProcessMetrics
from everstep.elastic.launch.run_spec import RunSpec, make_candidate, node_spec, record_restart
from everstep.elastic.launch.signals import StopHandler, on_stop_signals, stop_signals
from everstep.elastic.leader.candidate import Candidate
from everstep.elastic.linux.tasks import cancel
from everstep.elastic.linux.threads import in_thread
from everstep.elastic.protocol.journal.notices import LauncherNotice
from everstep.elastic.protocol.messages import Relaunch, StopRequested
from everstep.elastic.run_files.journal import Listener
from everstep.elastic.run_files.lines import read_summary
from everstep.elastic.run_files.output import log_error
from everstep.elastic.run_files.tail import RunTail
from everstep.elastic.store.job_clock import JobClock, join_clock
from everstep.elastic.store.memory import MemoryStore
from everstep.elastic.store.port import Store

LOOPBACK = "127.0.0.1"
AGENT_STOP_SECONDS = 10.0
"""The time that agents get to stop their processes after the controller has ended the job."""


@dataclass(frozen=True, slots=True)
class RunResult:
    """The outcome of a run, the reason for it, and the run's summary."""

    outcome: str
    reason: str
    summary: dict[str, Any]
    relaunch: Relaunch | None = None
    is_told: bool = False
    """Whether a leader is known to have run notify.command for this end."""


def run_local(run: RunSpec, listener: Listener) -> RunResult:
    """Run a job to its end. A signal ends it sooner, with a checkpoint."""
    # Workers inherit this; more threads than cores would slow every one of them.
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    avoid_installed_files()
    return asyncio.run(_run(run, listener))


async def _run(run: RunSpec, listener: Listener) -> RunResult:
    # A signal before the candidate exists would end the run without an entry in its files.
    early: list[int] = []
    for number in stop_signals():
        signal.signal(number, lambda received, _frame: early.append(received))
    store = MemoryStore()
    spawner = Spawner(run.preload, run.logs / "fork_server.log", run.early_server)
    clock = await join_clock(store, run.job)
    if run.restart is not None:
        await run.restart.prepare(store, run.job)
        listener(record_restart(run, clock))
    agents: list[Agent] = []
    nodes = [
        LocalNode(partial(Agent, spec, store, spawner), agents, spec.node < run.cluster.nodes)
        for spec in (node_spec(run, node, LOOPBACK, clock) for node in run.all_nodes)
    ]
    metrics = ProcessMetrics(run, run.metrics.port)
    candidate = make_candidate(run, store, "launcher", metrics.wrap_listener(listener), clock)
    handler = StopHandler(candidate.stop, listener, saves=run.may_save, action=run.at_stop)
    on_stop_signals(handler)
    for received in early:
        handler(received)
    last_writes = LastWrites(
        run.last_write_seconds,
        lambda: handler.has_received,
        lambda text: listener(LauncherNotice(says=text)),
    )
    served = metrics.served(clock.now, lambda: candidate.leads, agents)
    async with init_duties(), served, spawner, relayed(run, store, lambda: candidate.leads):
        injecting = asyncio.create_task(_inject(run, store, clock))
        scaling = asyncio.create_task(follow_size(run, store, lambda n, on: nodes[n].switch(on)))
        finish = await _run_all(candidate, nodes, run)
        await last_writes.await_logs()
        metrics.job_is_over = finish.relaunch is None
        injecting.cancel()
        scaling.cancel()
    relaunch = None if handler.has_received else finish.relaunch
    summary = read_summary(run.run_dir)
    return RunResult(finish.outcome, finish.reason, summary, relaunch, is_told=True)


async def _inject(run: RunSpec, store: Store, clock: JobClock) -> None:
    """Inject the faults that target the whole job. No component is a separate process here."""
    if launcher_faults(run.faults_left):
        tail = await in_thread(RunTail, run.run_dir, lambda _entry: None)
        injector = ComponentFaults(run.faults_left, run.job, store, {}, None, Loopback(), clock)
        await follow(tail, injector)


async def _run_all(candidate: Candidate, nodes: list[LocalNode], run: RunSpec) -> Finish:
    """Run the controller and the agents until the job ends, or an agent fails for good."""
    leading = asyncio.create_task(candidate.run())
    serving = [asyncio.create_task(node.run()) for node in nodes]
    try:
        await asyncio.wait([leading, *serving], return_when=asyncio.FIRST_COMPLETED)
        for task in serving:
            error = task.exception() if task.done() else None
            if error is not None:
                candidate.stop(StopRequested(log_error(error, run.logs), "failed"))
        return await leading
    finally:
        for node in nodes:
            node.end()
        # Agents exit on their own when the controller ends the job. Any others are canceled.
        if leading.done() and not leading.cancelled() and leading.exception() is None:
            seconds = AGENT_STOP_SECONDS + run.exit_seconds(leading.result().outcome)
            await asyncio.wait(serving, timeout=seconds)
        await cancel(leading, *serving)

"""Running one controller or one agent as a separate process, on any host that reaches the store.

The processes may start in any order. Each waits indefinitely for the store, and an agent also waits
for a controller. With `lingers`, a process whose job is over stays alive until it gets a signal.
This is for cluster managers that restart exited processes.

Any number of controllers may run, and they compete for leadership. SIGTERM or SIGINT makes the
leader step down, and the job continues under another controller. The leader stays while any node is
draining, because a signal to all processes would leave no other controller to save the job. Such
a signal makes an agent hand over its node's work before it exits. Only a second Ctrl-C makes a
process exit immediately. The job itself is ended by a request in the store
(`elastic.launch.stored_job`), which the leader carries out.
"""

from __future__ import annotations

import asyncio
import gc
import math
import os
import socket
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from everstep.elastic.agent.agent import Agent
from everstep.elastic.agent.events import Departure
from everstep.elastic.agent.spawn import Spawner
from everstep.elastic.config.store import StoreConfig
from everstep.elastic.controller.base.events import Finish
from everstep.elastic.launch.broken_hosts import POD_UID, HostWatch
from everstep.elastic.launch.init_process import init_duties
from everstep.elastic.launch.injections import discard_stale_stops, relayed
from everstep.elastic.launch.installed_files import avoid_installed_files
from everstep.elastic.launch.joining import until_resumed
from everstep.elastic.launch.kube_nodes import KubeNodes
from everstep.elastic.launch.kube_pods import AgentPods
from everstep.elastic.launch.metrics import ProcessMetrics
from everstep.elastic.launch.notices import NoticeSender
from everstep.elastic.launch.protocol_version import join_protocol
from everstep.elastic.launch.run_spec import RunSpec, make_candidate, node_spec
from everstep.elastic.launch.same_job import check_code, check_folders, check_settings, owned
from everstep.elastic.launch.signals import StopSignals, on_stop_signals
from everstep.elastic.launch.stored_job import Notify, read_agents, tell_if_over
from everstep.elastic.linux.addresses import interface_variables
from everstep.elastic.linux.tasks import cancel, running
from everstep.elastic.linux.threads import in_thread
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.keys import (
    agent_key,
    controller_key,
    refusal_key,
    stop_key,
)
from everstep.elastic.protocol.messages import Relaunch, Stop
from everstep.elastic.run_files.journal import Listener
from everstep.elastic.run_files.own_errors import keep_running
from everstep.elastic.run_files.time_breakdown import StepLine
from everstep.elastic.store.etcd_services import member_services
from everstep.elastic.store.held_keys import held
from everstep.elastic.store.job_clock import join_clock
from everstep.elastic.store.open import open_store
from everstep.elastic.store.port import Store, StoreUnavailable
from everstep.health.formatting import duration

Result = TypeVar("Result")
SAY_SECONDS = 60.0
"""The interval between the log lines of a process that is waiting for the store."""
CHART_ETCD_SECONDS = 180.0
"""The time that the Helm chart's etcd may take to get its volumes and start, without an alarm."""
STORE_SECONDS = 10.0
"""The time for which a leader that is shutting down waits for the store."""
SIGNAL_SECONDS = 5.0
"""The time that it gives agents which were signaled with it to say so, even on busy hosts."""
LOOK_SECONDS = 1.0
"""The time between its later looks at them."""
REPLACEMENT_SECONDS = 180.0
"""How long an agent without usable GPUs fails /healthz before it exits. The chart's probe takes two
minutes to act."""


@dataclass(frozen=True, slots=True)
class EndedBySignal:
    """The result of a process that the signal `name` stopped before its job was over."""

    name: str


def relaunch_in(result: object) -> Relaunch | None:
    """Return the request for another launch in the result of a controller or an agent, if any."""
    return result.relaunch if isinstance(result, Finish | Stop) else None


async def serve_controller(
    run: RunSpec,
    config: StoreConfig,
    name: str,
    notify: Notify,
    listener: Listener,
    pods: AgentPods | None,
    *,
    lingers: bool = False,
) -> Finish | EndedBySignal:
    """Run a controller, as standby or leader, until the job is over or a signal arrives.

    While it leads, it passes the journal to `listener`, and checks on the agents' `pods`. Raises
    OtherJob or StoreRefused if the controller cannot join the job.
    """
    collect_garbage_rarely()
    avoid_installed_files()
    async with init_duties(), reached(config, run.logs / "etcd.log", notify) as store:
        await join_protocol(store, run.job)
        await check_code(store, run, with_files=True)
        await check_settings(store, run)
        owners = await check_folders(store, run, with_files=True)
        await discard_stale_stops(run, store)
        await tell_if_over(store, run.job, notify)
        clock = await join_clock(store, run.job)
        metrics = ProcessMetrics(run, run.metrics.port, name)
        notices = NoticeSender(store, run.job)

        def listen(entry: JournalEntry | StepLine) -> None:
            notices.listen(entry)
            listener(entry)

        candidate = make_candidate(run, store, name, metrics.wrap_listener(listen), clock)
        kube_nodes = KubeNodes(
            store, run.job, name, run.cluster.nodes, run.kubernetes, candidate.note, notify, pods
        )

        async def take_part() -> Finish:
            # This key is the only record of a standby. It is deleted when the job is over, even if
            # the process lingers.
            key = controller_key(run.job, name)
            seconds = run.health.leader_lease_seconds
            async with held(store, key, name.encode(), seconds, is_exclusive=False):
                async with (
                    owned(owners, notify),
                    kube_nodes.followed(),
                    relayed(run, store, lambda: candidate.leads),
                ):
                    finish = await candidate.run()
                for owner in owners:
                    await asyncio.wait([in_thread(owner.remove)], timeout=STORE_SECONDS)
                return finish

        async def leave() -> None:
            candidate.last_write_seconds = 0.0
            if candidate.leads:
                await until_drained(store, run.job)

        async with metrics.served(clock.now, lambda: candidate.leads, store=store):
            return await _run_until_signal(
                take_part(),
                metrics,
                notify if lingers else None,
                leave,
                until_resumed(store, run.job),
            )


def collect_garbage_rarely() -> None:
    """Make the cyclic garbage collector run less often.

    A controller creates hardly any cycles. In a large job, each collection scans millions of
    objects, possibly in the middle of a recovery.
    """
    gc.set_threshold(100_000, 50, 100)


async def serve_agent(
    run: RunSpec,
    config: StoreConfig,
    node: int,
    host: str,
    notify: Notify,
    *,
    lingers: bool = False,
    kube_node: str = "",
) -> Stop | Departure | EndedBySignal:
    """Run the agent of `node`, whose address is `host`, until the job is over.

    A signal makes the agent hand over its work and leave. A second Ctrl-C stops it
    immediately. Under a cluster manager, it also leaves if it has no usable GPU (`broken_hosts`).
    Raises OtherJob or StoreRefused if the agent cannot join the job.
    """
    avoid_installed_files()
    async with (
        init_duties(),
        reached(config, run.logs / "etcd.log", notify) as store,
        joined_agent(run, store, node, host, notify, kube_node) as (agent, metrics),
    ):
        await store.delete(refusal_key(run.job, node))
        signaled = asyncio.Event()

        async def take_part() -> Stop | Departure:
            if lingers or kube_node:
                departure = await run_while_usable(agent, store, run.job, kube_node, notify)
            else:
                departure = await agent.run()
            if lingers and agent.awaits_replacement:
                # After an exit, the container would restart before the leader has deleted the pod.
                with suppress(TimeoutError):
                    await asyncio.wait_for(signaled.wait(), REPLACEMENT_SECONDS)
            return agent.stop or departure

        async def leave() -> None:
            signaled.set()
            agent.drain()
            await asyncio.Future()  # The agent exits on its own once it has drained.

        return await _run_until_signal(
            take_part(), metrics, notify if lingers else None, leave, until_resumed(store, run.job)
        )


async def run_while_usable(
    agent: Agent, store: Store, job: str, kube_node: str, notify: Notify
) -> Departure:
    """Run an agent that can be replaced, and have it leave if its host has no usable GPU."""
    node = agent.stats().node
    host = kube_node or socket.gethostname()
    watch = HostWatch(store, job, host, (await join_clock(store, job)).now)
    waited = 0.0

    async def give_up_if_broken() -> None:
        nonlocal waited
        waited = await watch.until_broken(lambda: agent.stats().outage)
        notify(
            f"node{node} has had no usable GPU on {host} for {duration(waited)}, because "
            f"{agent.stats().outage}. It hands over its snapshots and leaves, to be replaced."
        )
        agent.give_up_host()

    async with running(keep_running("Watching for a broken host", give_up_if_broken)):
        departure = await agent.run()
    if waited and agent.stop is None:
        await watch.record(node, os.environ.get(POD_UID, ""), waited)
        agent.awaits_replacement = True
    return departure


@asynccontextmanager
async def joined_agent(
    run: RunSpec, store: Store, node: int, host: str, notify: Notify, kube_node: str
) -> AsyncIterator[tuple[Agent, ProcessMetrics]]:
    """Join the job, and yield an agent that is ready to run. Raises as `serve_agent` does."""
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    for name, value in interface_variables(host, run.cluster.network).items():
        os.environ.setdefault(name, value)
    await join_protocol(store, run.job)
    await check_code(store, run, with_files=False)
    await check_settings(store, run)
    await check_folders(store, run, with_files=False)
    if await store.get(agent_key(run.job, node)) is not None:
        notify(
            f"node{node} already has an agent, so this agent waits until the other one is gone. "
            f"That takes {run.health.lease_seconds:g} s if it was killed. Each host needs its own "
            "--node."
        )
    await tell_if_over(store, run.job, notify)
    clock = await join_clock(store, run.job)
    log = run.logs / f"fork_server{node}.log"
    async with Spawner(run.preload, log, run.early_server) as spawner:
        spec = await in_thread(node_spec, run, node, host, clock, kube_node)
        agent = Agent(spec, store, spawner)
        metrics = await in_thread(ProcessMetrics, run, run.metrics.agent_port, f"agent{node}")
        async with metrics.served(clock.now, agents=[agent], store=store):
            yield agent, metrics


async def until_drained(store: Store, job: str) -> None:
    """Wait until no agent is draining, including agents signaled at about the same time."""
    await asyncio.sleep(SIGNAL_SECONDS)
    with suppress(TimeoutError):
        while True:
            agents = await asyncio.wait_for(read_agents(store, job), STORE_SECONDS)
            is_over = await store.get(stop_key(job)) is not None
            if not is_over and not any(agent.draining for agent in agents):
                return
            await asyncio.sleep(LOOK_SECONDS)


@asynccontextmanager
async def reached(config: StoreConfig, log: Path, notify: Notify) -> AsyncIterator[Store]:
    """Open the store, retrying until it responds."""
    async with AsyncExitStack() as held:
        said_at = -math.inf
        is_of_chart = bool(member_services(config.endpoints))
        starts_until = time.monotonic() + (CHART_ETCD_SECONDS if is_of_chart else 0.0)
        while True:
            try:
                store = await held.enter_async_context(open_store(config, log))
                break
            except StoreUnavailable as error:
                if time.monotonic() - said_at > SAY_SECONDS:
                    said_at = time.monotonic()
                    if said_at < starts_until:
                        notify("Waiting for etcd's pods to start.")
                    else:
                        notify(f"{error} Still waiting for etcd.")
        yield store


async def _run_until_signal(
    work: Coroutine[Any, Any, Result],
    metrics: ProcessMetrics,
    linger: Notify | None,
    leave: Callable[[], Coroutine[Any, Any, None]],
    resumed: Coroutine[Any, Any, None],
) -> Result | EndedBySignal:
    """Run `work`, and return its result or the signal that stopped it.

    The first signal cancels the work once `leave` returns, and a second Ctrl-C cancels it
    immediately. If `linger` is given, it is called with a notice when the work is done, and the
    function then waits for a signal, or until the job is `resumed` and needs a new process.
    """
    received: asyncio.Queue[str] = asyncio.Queue()
    is_given_up = asyncio.Event()
    on_stop_signals(StopSignals(received.put_nowait, is_given_up.set))
    working = asyncio.create_task(work)
    first = asyncio.create_task(received.get())
    resuming = asyncio.create_task(resumed)
    later: list[asyncio.Task[Any]] = []
    try:
        await asyncio.wait([working, first], return_when=asyncio.FIRST_COMPLETED)
        if first.done():
            later += asyncio.create_task(leave()), asyncio.create_task(is_given_up.wait())
            await asyncio.wait([working, *later], return_when=asyncio.FIRST_COMPLETED)
            is_over = working.done() and not relaunch_in(working.result())
            return working.result() if is_over else EndedBySignal(first.result())
        result = working.result()
        metrics.job_is_over = not (isinstance(result, Departure) or relaunch_in(result))
        if linger is not None and metrics.job_is_over:
            linger("The job is over. Because of --linger, this process stays until SIGTERM.")
            await asyncio.wait([first, resuming], return_when=asyncio.FIRST_COMPLETED)
        return result
    finally:
        await cancel(working, first, resuming, *later)

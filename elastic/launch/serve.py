"""One controller or one agent as a process of its own, on any host that reaches the store.

They may be started in any order: each waits for the store, however long that takes, and an agent
for a controller. With `lingers`, a process whose job is over stays until it gets a signal, for
cluster managers that would start it again.

A controller is a candidate for the lead: any number of them may run. SIGTERM or SIGINT makes it
give its lead up, and another takes over; the job goes on. While a node drains the leader stays, as
a signal to all processes leaves nobody else to save the job. The first such signal makes an agent
hand its node's work over before it ends; the second one ends it at once. The job itself is ended by
a request in the store (`elastic.launch.stored_job`), which the leader carries out.
"""

from __future__ import annotations

import asyncio
import gc
import math
import os
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from threading import Thread
from typing import Any, TypeVar

from everstep.elastic.agent.agent import Agent
from everstep.elastic.agent.events import Departure
from everstep.elastic.agent.spawn import Spawner
from everstep.elastic.config.store import StoreConfig
from everstep.elastic.controller.events import Finish
from everstep.elastic.launch.addresses import interface_of
from everstep.elastic.launch.init_process import init_duties
from everstep.elastic.launch.injections import relayed
from everstep.elastic.launch.job_end import cancel
from everstep.elastic.launch.kube_nodes import KubeNodes
from everstep.elastic.launch.metrics import ProcessMetrics
from everstep.elastic.launch.notices import NoticeSender
from everstep.elastic.launch.run_spec import RunSpec, make_candidate, node_spec
from everstep.elastic.launch.same_job import check_code, check_folders, check_settings, owned
from everstep.elastic.launch.signals import TOGETHER_SECONDS, StopSignals, stop_signals
from everstep.elastic.launch.stored_job import Notify, tell_if_over
from everstep.elastic.launch.upgrade import await_own_protocol
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.training import ScriptErrorEntry
from everstep.elastic.protocol.keys import (
    AGENTS,
    agent_key,
    controller_key,
    decode,
    job_prefix,
    key_of,
)
from everstep.elastic.protocol.messages import AgentRecord, Stop
from everstep.elastic.run_files.time_breakdown import StepLine
from everstep.elastic.store.job_clock import join_clock
from everstep.elastic.store.open import open_store
from everstep.elastic.store.port import LeaseLost, Store, StoreUnavailable

Result = TypeVar("Result")
SAY_SECONDS = 60.0
"""Time between two lines of a process that waits for the store."""
STORE_SECONDS = 10.0
"""How long a leader that is to end waits for it."""


@dataclass(frozen=True, slots=True)
class EndedBySignal:
    """The process ended before its job did, because of the signal `name`."""

    name: str


async def serve_controller(
    run: RunSpec, config: StoreConfig, name: str, notify: Notify, *, lingers: bool = False
) -> Finish | EndedBySignal:
    """Stand by or lead until the job is over, or until a signal ends the process.

    Raises OtherJob or StoreRefused if it cannot take part.
    """
    collect_garbage_rarely()
    async with init_duties(), reached(config, run.logs / "etcd.log", notify) as store:
        await await_own_protocol(store, run.job, run.lease_seconds, notify)
        await check_code(store, run, with_files=True)
        await check_settings(store, run)
        owners = await check_folders(store, run, with_files=True)
        await tell_if_over(store, run.job, notify)
        clock = await join_clock(store, run.job)
        metrics = ProcessMetrics(run, run.metrics.port)
        notices = NoticeSender(store, run.job)

        def listen(entry: JournalEntry | StepLine) -> None:
            notices.listen(entry)
            # No rank prints it, and without a launcher nobody else shows the journal.
            if isinstance(entry, ScriptErrorEntry) and not run.is_launched:
                text = (
                    f"the script raised an exception in step {entry.step} on {entry.member}:\n"
                    f"{entry.traceback}"
                )
                Thread(target=notify, args=(text,), daemon=True).start()

        candidate = make_candidate(run, store, name, metrics.beside(listen), clock)
        kube_nodes = KubeNodes(
            store, run.job, name, run.cluster.nodes, run.kubernetes, candidate.note, notify
        )

        async def take_part() -> Finish:
            # Standbys are known by this key only. It is gone once the job is over, however long
            # the process stays.
            lease = await store.lease(run.health.leader_lease_seconds)
            try:
                with suppress(LeaseLost):
                    await store.put(controller_key(run.job, name), name.encode(), lease)
                async with (
                    owned(owners, notify),
                    kube_nodes.followed(),
                    relayed(run, store, lambda: candidate.leads),
                ):
                    finish = await candidate.run()
                for owner in owners:
                    owner.remove()
                return finish
            finally:
                await lease.revoke()

        async def leave() -> None:
            if candidate.leads:
                await until_drained(store, run.job)

        async with metrics.served(clock.now, lambda: candidate.leads, store=store):
            return await _run_until_signal(take_part(), metrics, notify if lingers else None, leave)


def collect_garbage_rarely() -> None:
    """Look for cyclic garbage less often than usual: a controller makes hardly any, and in a large
    job each search goes through millions of objects, in the middle of a recovery."""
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
) -> Departure | EndedBySignal:
    """Serve `node`, which others reach as `host`, until the job is over.

    The first signal makes it hand its work over and leave; the second one ends it at once.
    Raises OtherJob or StoreRefused if it cannot take part.
    """
    async with (
        init_duties(),
        reached(config, run.logs / "etcd.log", notify) as store,
        joined_agent(run, store, node, host, notify, kube_node) as (agent, metrics),
    ):

        async def leave() -> None:
            agent.drain()
            await asyncio.Future()  # It ends by itself.

        return await _run_until_signal(agent.run(), metrics, notify if lingers else None, leave)


@asynccontextmanager
async def joined_agent(
    run: RunSpec, store: Store, node: int, host: str, notify: Notify, kube_node: str
) -> AsyncIterator[tuple[Agent, ProcessMetrics]]:
    """An agent that is ready to run within the block. Raises as `serve_agent`."""
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    if interface := interface_of(host):
        os.environ.setdefault("NCCL_SOCKET_IFNAME", f"={interface}")
    await await_own_protocol(store, run.job, run.lease_seconds, notify)
    await check_code(store, run, with_files=False)
    await check_settings(store, run)
    await check_folders(store, run, with_files=False)
    if await store.get(agent_key(run.job, node)) is not None:
        notify(
            f"node{node} has an agent already, and this one waits until that is gone (if it "
            f"was killed: {run.health.lease_seconds:g} s); each host needs a --node of its own"
        )
    await tell_if_over(store, run.job, notify)
    clock = await join_clock(store, run.job)
    async with Spawner(run.preload, run.logs / f"fork_server{node}.log") as spawner:
        agent = Agent(node_spec(run, node, host, clock, kube_node), store, spawner)
        metrics = ProcessMetrics(run, run.metrics.agent_port)
        async with metrics.served(clock.now, agents=[agent], store=store):
            yield agent, metrics


async def until_drained(store: Store, job: str) -> None:
    """Return once no agent drains, also none that got a signal at about this time."""
    with suppress(TimeoutError):
        while True:
            await asyncio.sleep(TOGETHER_SECONDS / 2)
            found = await asyncio.wait_for(
                store.get_prefix(job_prefix(job) + AGENTS), STORE_SECONDS
            )
            agents = (decode(job, key, value) for key, value in found.values.items())
            is_over = await store.get(key_of(job, Stop("", ""))) is not None
            if not is_over and not any(
                isinstance(each, AgentRecord) and each.draining for each in agents
            ):
                return


@asynccontextmanager
async def reached(config: StoreConfig, log: Path, notify: Notify) -> AsyncIterator[Store]:
    """The store, as soon as it answers."""
    async with AsyncExitStack() as held:
        said_at = -math.inf
        while True:
            try:
                store = await held.enter_async_context(open_store(config, log))
                break
            except StoreUnavailable as error:
                if time.monotonic() - said_at > SAY_SECONDS:
                    said_at = time.monotonic()
                    notify(f"{error}; waiting for it")
        yield store


async def _run_until_signal(
    work: Coroutine[Any, Any, Result],
    metrics: ProcessMetrics,
    linger: Notify | None,
    leave: Callable[[], Coroutine[Any, Any, None]],
) -> Result | EndedBySignal:
    """What `work` returns. The first signal ends it once `leave` returns, the second one at once.

    To `linger` is to say so when the work is done, and to return with the first signal.
    """
    received: asyncio.Queue[str] = asyncio.Queue()
    signals = StopSignals(received.put_nowait)
    for number in stop_signals():
        asyncio.get_running_loop().add_signal_handler(number, signals, number)
    working, first = asyncio.create_task(work), asyncio.create_task(received.get())
    later: list[asyncio.Task[Any]] = []
    try:
        await asyncio.wait([working, first], return_when=asyncio.FIRST_COMPLETED)
        if first.done():
            later += asyncio.create_task(leave()), asyncio.create_task(received.get())
            await asyncio.wait([working, *later], return_when=asyncio.FIRST_COMPLETED)
            return working.result() if working.done() else EndedBySignal(first.result())
        result = working.result()
        metrics.job_is_over = True
        if linger is not None:
            linger("the job is over; this process stays until SIGTERM, as --linger asks")
            await first
        return result
    finally:
        await cancel(working, first, *later)

"""Takes Llama 3.1 405B on synthetic nodes through steps, a hang and the silent loss of a node.

Each node has its own lease, its own watches of commands and plans, and a port to which the leader
stays connected. They share one connection to etcd, and all timeouts are the defaults. Bytes count
values, and not etcd's keys.
"""

from __future__ import annotations

import asyncio
import ctypes
import resource
import time
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import NamedTuple, cast

from rich.console import Console
from rich.table import Table

from benchmarks.lib.loopback import servers
from benchmarks.lib.loopback.nodes import SyntheticNode, assign, reads_memory
from benchmarks.lib.loopback.servers import HEALTH, JOB, TOKEN, Server, forked
from benchmarks.lib.loopback.voters import VoteCost, Voters
from benchmarks.lib.megatron_losses import PublishedJob
from everstep.elastic.protocol import keys
from everstep.elastic.protocol.messages import Adopt, AgentRecord, Quiesce, Stop, StoreMessage
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.plan_history import PlanHistory
from everstep.elastic.rendezvous.server import RendezvousServer
from everstep.elastic.run_files.run_dir import STEPS
from everstep.elastic.store.etcd import EtcdStore
from everstep.elastic.store.etcd_access import EtcdAccess
from everstep.elastic.store.etcd_api import LEASE_GRANT, TXN
from everstep.elastic.store.job_clock import join_clock
from everstep.elastic.store.private_etcd import LOOPBACK, PrivateEtcd
from everstep.trainer.tools.selftest.commands import RunError, line_count, progress, scratch_folder

GPUS, NODES_TOGETHER, MIN_NODES, MAX_NODES = 8, 16, 128, 2048
LIMIT_SECONDS = 480
MAX_WRITES = 64
"""The writes under way at once. More would time out while they wait for this one process."""
TARGET = 0.2
PREFIX = keys.job_prefix(JOB)


class Step(NamedTuple):
    """The cost of one step."""

    name: str
    vote: VoteCost
    written: int
    plain: int


def measure(count: int) -> None:
    """Run the job on `count` nodes, and print its costs. Raises RunError."""
    if count not in range(MIN_NODES, MAX_NODES + 1, NODES_TOGETHER):
        raise RunError(
            f"--nodes is {count}, but must be a multiple of {NODES_TOGETHER} from "
            f"{MIN_NODES} to {MAX_NODES}."
        )
    needed, (usual, most) = 3 * count + 200, resource.getrlimit(resource.RLIMIT_NOFILE)
    if most < needed:
        raise RunError(f"It needs {needed} open files. Raise ulimit -Hn, which is {most}.")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(usual, needed), most))
    # torch looks up the peer's name for each connection, which must not flood a name server.
    ctypes.CDLL(None)["__nss_configure_lookup"](b"hosts", b"files")
    shape, devices = PublishedJob("llama-3.1-405b", count * GPUS).on_cluster()
    # A small job would get a guest, for which synthetic nodes cannot stand in.
    shape = shape.with_megatron(guests=None)
    nodes = {n: SyntheticNode(devices[n * GPUS : (n + 1) * GPUS]) for n in range(count)}
    with (
        scratch_folder() as folder,
        forked(servers.lead, shape, devices, folder) as leader,
        forked(servers.renew_leases) as renewer,
        forked(servers.serve_votes) as first_rank,
    ):
        progress(f"{count} nodes: for comparison, every rank votes at rank 0")
        voters = Voters(first_rank, count)
        voters.begin(0, [GPUS] * count, by_node=False)
        by_rank = voters.vote()
        job = _Job(nodes, voters, leader, renewer, folder)
        try:
            asyncio.run(asyncio.wait_for(job.run(), LIMIT_SECONDS))
        except TimeoutError:
            raise RunError(f"The job did not end within {LIMIT_SECONDS} s.") from None
    _print(count, job.steps, by_rank)


class _Job:
    def __init__(
        self,
        nodes: dict[int, SyntheticNode],
        voters: Voters,
        leader: Server,
        renewer: Server,
        folder: Path,
    ) -> None:
        self.steps: list[Step] = []
        self._nodes, self._voters, self._folder = nodes, voters, folder
        self._leader, self._renewer = leader, renewer
        self._leases: dict[int, int] = {}
        self._ports: dict[int, RendezvousServer] = {}
        self._plans, self._received = PlanHistory(), dict[str, set[int]]()
        self._watches: list[asyncio.Task[None]] = []
        self._writing = asyncio.Semaphore(MAX_WRITES)

    async def run(self) -> None:
        async with AsyncExitStack() as stack:
            await self._start(stack)
            plan = await self._train("start", generation=1, steps=3)
            await self._all_write(lambda node: node.hang(plan, len(self.steps)))
            await self._train("hang", generation=2, steps=1)
            lost = self._nodes.pop(len(self._nodes) // 2)
            self._renewer.pipe.send(self._leases[lost.number])
            for connection in self._ports[lost.number]._connections.values():
                cast(asyncio.Transport, connection.transport).pause_reading()
            await self._train("lost node", generation=3, steps=2)
            registered = (await self._store.get_prefix(PREFIX + keys.AGENTS)).values
            if {keys.node_of_agent(JOB, key) for key in registered} != set(self._nodes):
                raise RunError(f"{len(registered)} nodes remain, not {len(self._nodes)}.")

    async def _start(self, stack: AsyncExitStack) -> None:
        etcd = PrivateEtcd(self._folder / "etcd.log")
        stack.push_async_callback(etcd.stop)
        await etcd.start()
        self._store = await EtcdStore.connect(access := EtcdAccess((etcd.endpoint,)))
        stack.push_async_callback(self._store.close)
        self._now = (await join_clock(self._store, JOB)).now
        progress("The nodes register")
        self._renewer.pipe.send(access)
        await asyncio.gather(*(self._register(node, stack) for node in self._nodes.values()))
        self._watches.append(asyncio.create_task(self._refuse_drops()))
        self._leader.pipe.send(access)
        stack.push_async_callback(self._end)

    async def _end(self) -> None:
        self._leader.process.kill()
        self._renewer.process.kill()
        for watch in self._watches:
            watch.cancel()
        await asyncio.gather(*self._watches, return_exceptions=True)

    async def _register(self, node: SyntheticNode, stack: AsyncExitStack) -> None:
        port, calls = RendezvousServer(TOKEN), self._store._calls
        self._ports[node.number] = port
        stack.push_async_callback(port.close)
        async with self._writing:
            address = await port.start(LOOPBACK)
            record = AgentRecord(
                node.number, 1, node.devices, node.members, address, snapshots=address
            )
            # The store's own leases would take a thread and a connection each.
            lease, _ = await calls.ask(LEASE_GRANT, TTL=round(HEALTH.lease_seconds))
            self._leases[node.number] = lease.ID
            self._renewer.pipe.send(lease.ID)
            pair = {"key": keys.key_of(JOB, record).encode(), "value": keys.encode(record)}
            await calls.ask(TXN, success=[{"request_put": {**pair, "lease": lease.ID}}])
        self._watches += map(asyncio.create_task, (self._obey(node), self._follow_plans(node)))

    async def _obey(self, node: SyntheticNode) -> None:
        async for change in self._store.watch(f"{PREFIX}commands/"):
            match change.value and keys.decode(JOB, change.key, change.value):
                case Quiesce() as order if node.number in self._nodes:
                    await self._write(node.answer(order, self._now()))
                case Stop(reason):
                    raise RunError(f"The leader has ended the job: {reason}")

    async def _follow_plans(self, node: SyntheticNode) -> None:
        async for change in self._store.watch(f"{PREFIX}plan/"):
            if change.value and change.key not in self._received:
                plan = keys.decode(JOB, change.key, change.value)
                assert isinstance(plan, Adopt | PlanChange)
                self._plans.add(plan)
            self._received.setdefault(change.key, set()).add(node.number)

    async def _refuse_drops(self) -> None:
        async for change in self._store.watch(PREFIX + keys.AGENTS):
            if change.value is None and keys.node_of_agent(JOB, change.key) in self._nodes:
                raise RunError(f"A healthy node was dropped: {change.key}")

    async def _train(self, event: str, generation: int, steps: int) -> Plan:
        """Wait for the plan that follows an event, and take steps under it."""
        began, key = time.monotonic(), keys.plan_key(JOB, generation)
        await self._until(lambda: self._received.get(key, set()) >= self._nodes.keys())
        plan = self._plans.newest()
        assert plan is not None
        if (plan.generation, plan.resume_step) != (generation, len(self.steps)):
            raise RunError(f"The {event} cost steps or a further recovery: {plan.reason}")
        seconds, ranks = time.monotonic() - began, len(plan.placement)
        progress(f"{seconds:.1f} s after the {event}, all nodes have a plan for {ranks:,} ranks")
        assign(plan, self._nodes)
        await self._all_write(lambda node: node.start(plan, self._now()))
        sizes = [len(node.ranks) for node in self._nodes.values() if node.ranks]
        await asyncio.to_thread(self._voters.begin, generation, sizes)
        for _ in range(steps):
            await self._step(plan, event)
        return plan

    async def _step(self, plan: Plan, event: str) -> None:
        vote, step, now = await asyncio.to_thread(self._voters.vote), len(self.steps), self._now()
        written = await self._all_write(lambda node: node.step(plan, step, now))
        await self._until(lambda: line_count(self._folder / STEPS) > step)
        name = f"after the {event}" + ", reads memory" * reads_memory(plan, step)
        plain = sum(node.plain_bytes for node in self._nodes.values())
        self.steps.append(Step(name, vote, written, plain))
        progress(f"The leader has logged step {step}")

    async def _all_write(self, of: Callable[[SyntheticNode], Iterable[StoreMessage]]) -> int:
        return sum(await asyncio.gather(*(self._write(of(it)) for it in self._nodes.values())))

    async def _write(self, messages: Iterable[StoreMessage]) -> int:
        written = 0
        async with self._writing:
            for message in messages:
                await self._store.put(keys.key_of(JOB, message), value := keys.encode(message))
                written += len(value)
        return written

    async def _until(self, holds: Callable[[], bool]) -> None:
        while not holds():
            await asyncio.sleep(0.1)
            for watch in filter(asyncio.Task.done, self._watches):
                watch.result()


def _print(count: int, steps: list[Step], by_rank: VoteCost) -> None:
    table = Table(
        *("step", "requests to rank 0", "its CPU s", "etcd, MB"),
        title=f"{count:,} nodes on loopback, and no healthy one was dropped",
        caption=f"Percentages compare with a vote of every rank at rank 0 ({by_rank.requests:,} "
        f"requests, {by_rank.cpu_seconds:.2f} CPU s), and with complete, uncompressed reports.",
    )
    for name, vote, written, plain in steps:
        table.add_row(
            name,
            f"{vote.requests:,} ({vote.requests / by_rank.requests:.0%})",
            f"{vote.cpu_seconds:.2f}",
            f"{written / 1e6:.3f} ({written / plain:.1%})",
        )
    worst = max(max(it.vote.requests / by_rank.requests, it.written / it.plain) for it in steps)
    verdict = "met" if worst <= TARGET else "missed"
    Console().print(table, f"requests and bytes of every step within {TARGET:.0%}: {verdict}")

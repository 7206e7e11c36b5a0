"""A real agent over a real store, its processes played by the test: what it writes, and when."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import closing
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import msgspec
import pytest
from builders import first_plan, job_clock, job_shape, step_done
from megatron_cluster import Cluster

from everstep.elastic.agent import agent, hardware, progress, snapshot_keeper
from everstep.elastic.agent.agent import Agent
from everstep.elastic.agent.events import Departure, ForkServerEnded, Notice
from everstep.elastic.agent.fork_server import receive_output
from everstep.elastic.agent.machine import AgentMachine
from everstep.elastic.agent.processes import NodeSpec, RankFailed, WorkerSpec
from everstep.elastic.agent.spawn import ServerEvent
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.faults.schema import Fault, FaultInjection, SlotTarget
from everstep.elastic.linux.spool import flush_logs
from everstep.elastic.protocol.keys import agent_key, decode, encode, job_prefix, key_of, permit_key
from everstep.elastic.protocol.messages import (
    Adopt,
    AgentMessage,
    AgentRecord,
    Failed,
    FaultFired,
    FaultFiredNotice,
    Fence,
    ForkServerLost,
    ForkServerReady,
    Leave,
    NodeProgress,
    NodeReport,
    PhaseDone,
    Quiesce,
    Quiesced,
    Ready,
    RecoveryPhase,
    StepDone,
    Stop,
    StoreMessage,
    WorkerHeartbeat,
    WorkerMessage,
    WriteSnapshot,
)
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.plan_history import publication
from everstep.elastic.protocol.snapshots import RankSetup, SnapshotId
from everstep.elastic.protocol.topology import Member
from everstep.elastic.run_files import own_errors
from everstep.elastic.snapshots import files
from everstep.elastic.snapshots.client import SnapshotWriter
from everstep.elastic.snapshots.files import newest_on_disk
from everstep.elastic.store.memory import MemoryStore
from everstep.elastic.store.port import Change
from everstep.health.events import DeviceId, FaultKind
from everstep.health.heartbeat import Activity, Heartbeat, Span
from everstep.health.liveness import Liveness
from everstep.health.monitor import Monitor

FAULTS = tuple(
    Fault(number, 3, None, None, SlotTarget(0, 0), FaultInjection.SIGKILL, 0) for number in (1, 2)
)
TIMEOUT_SECONDS = 30.0
"""Spent only by a test that fails."""


class Process:
    """A child as the agent sees it; it ends when it is killed."""

    def __init__(self, spec: WorkerSpec, connection: Connection, theirs: Connection) -> None:
        self.connection = connection
        self.theirs = theirs
        self.pid = os.getpid()
        self.exitcode: int | None = None
        self.sentinel, self._end = os.pipe()
        self.spec = spec
        self.send(Ready(spec.member))

    def send(self, message: WorkerMessage) -> None:
        self.theirs.send_bytes(msgspec.msgpack.encode([message]))

    def kill(self) -> None:
        if self.exitcode is None:
            self.exitcode = -9
            os.close(self._end)

    def join(self) -> int:
        os.close(self.sentinel)
        assert self.exitcode is not None
        return self.exitcode


class Spawner:
    """Starts nothing. `workers` are the newest processes of each device, `asked` the connections of
    those that were asked for; while `forks` is set, they are there at once."""

    def __init__(self) -> None:
        self.workers: dict[DeviceId, Process] = {}
        self.asked: dict[int, Connection] = {}
        self.forks = True
        self.tell: Callable[[ServerEvent], None] = lambda _: None

    def add_listener(self, listener: Callable[[ServerEvent], None]) -> None:
        self.tell = listener
        listener(Notice.FORK_SERVER_READY)

    def remove_listener(self, listener: Callable[[ServerEvent], None]) -> None:
        self.tell = lambda _: None

    def fork(self) -> Connection:
        ours, theirs = Pipe()
        self.asked[ours.fileno()] = theirs
        if self.forks:
            theirs.send(0)
        return ours

    def begin(
        self, connection: Connection, main: Callable[..., None], log: Path, spec: WorkerSpec
    ) -> Process:
        connection.recv()
        process = Process(spec, connection, self.asked.pop(connection.fileno()))
        self.workers[spec.member.device] = process
        return process


class Node:
    """The agent of a node with two devices, and what it writes."""

    def __init__(self, logs: Path, health: HealthConfig, **kwargs: Any) -> None:
        self.store = MemoryStore()
        self.spawner = Spawner()
        self.devices = (DeviceId(0, 0), DeviceId(0, 1))
        self._written: AsyncIterator[Change] = self.store.watch(job_prefix("job"))
        spec = NodeSpec(
            job="job",
            node=0,
            host="localhost",
            devices=self.devices,
            health=health,
            faults=FAULTS,
            logs=logs,
            worker_main=lambda connection, spec: None,
            payload="",
            clock=job_clock(float),  # A worker gets it pickled.
            started_at=0.0,
            **kwargs,
        )
        self.agent = Agent(spec, self.store, self.spawner)  # type: ignore[arg-type]
        self.serving: asyncio.Task[Departure] | None = None

    async def command(self, message: StoreMessage) -> None:
        await self.store.put(key_of("job", message), encode(message))

    async def written(self, wanted: Callable[[Any], bool]) -> Any:
        """The next message in the store that is wanted."""

        async def found() -> Any:
            async for change in self._written:
                if change.value is not None and wanted(
                    message := decode("job", change.key, change.value)
                ):
                    return message

        return await asyncio.wait_for(found(), TIMEOUT_SECONDS)

    async def received(self, device: DeviceId) -> AgentMessage:
        """The next message to the worker of `device`."""
        loop, readable = asyncio.get_running_loop(), asyncio.Event()
        line: Connection = self.spawner.workers[device].theirs
        loop.add_reader(line.fileno(), readable.set)
        await asyncio.wait_for(readable.wait(), TIMEOUT_SECONDS)
        loop.remove_reader(line.fileno())
        return msgspec.msgpack.decode(line.recv_bytes(), type=AgentMessage)


def with_node(
    tmp_path: Path,
    story: Callable[[Node], Awaitable[None]],
    *,
    drain_timeout_seconds: float = 60.0,
    report_seconds: float = 60.0,
    heartbeat_seconds: float = 0.25,
    **spec: Any,
) -> Departure:
    async def main() -> Departure:
        health = HealthConfig(
            drain_timeout_seconds=drain_timeout_seconds,
            report_seconds=report_seconds,
            heartbeat_seconds=heartbeat_seconds,
            probes=False,
            progress_initial_seconds=60.0,
        )
        node = Node(tmp_path, health, **spec)
        serving = node.serving = asyncio.create_task(node.agent.run())
        try:
            await node.written(lambda m: isinstance(m, AgentRecord) and len(m.ready) == 2)
            await story(node)
        finally:
            await node.command(Stop("over", "completed"))
            departure = await serving
        return departure

    return asyncio.run(main())


def answer(member: Member) -> Quiesced:
    return Quiesced(2, member, 0.0)


def test_a_node_reports_the_answers_of_all_its_workers(tmp_path: Path) -> None:
    async def story(node: Node) -> None:
        await node.command(Quiesce(2, True, (), "because"))
        for device in node.devices:
            await node.received(device)
            node.spawner.workers[device].send(answer(Member(device, 1)))
        report = await node.written(lambda m: isinstance(m, NodeReport) and len(m.workers) == 2)
        assert report == NodeReport(2, 0, tuple(answer(Member(d, 1)) for d in node.devices))

    with_node(tmp_path, story)


def test_a_death_is_reported_before_the_answers_that_no_longer_wait_for_it(tmp_path: Path) -> None:
    async def story(node: Node) -> None:
        await node.command(Quiesce(2, True, (), "because"))
        first, second = node.devices
        await node.received(first)
        node.spawner.workers[first].send(answer(Member(first, 1)))
        node.spawner.workers[second].send(last := heartbeat(node, 1, None))
        node.spawner.workers[second].kill()
        failed = await node.written(lambda m: isinstance(m, Failed))
        assert failed.failure.kind is FaultKind.PROCESS_EXIT and failed.failure.device == second
        assert failed.worker_step == last.heartbeat.current.step
        report = await node.written(lambda m: isinstance(m, NodeReport) and bool(m.workers))
        assert report.workers == (answer(Member(first, 1)),)
        record = await node.written(lambda m: isinstance(m, AgentRecord) and len(m.ready) == 2)
        assert record.ready == (Member(first, 1), Member(second, 2))

    with_node(tmp_path, story)


def test_a_worker_that_outlives_a_killed_rank_becomes_the_next_one(tmp_path: Path) -> None:
    async def story(node: Node) -> None:
        survivor = node.spawner.workers[node.devices[0]]
        survivor.send(RankFailed(-9))
        failed = await node.written(lambda m: isinstance(m, Failed))
        assert failed.failure.evidence == "process killed by SIGKILL"
        assert survivor.theirs.poll() and survivor.theirs.recv_bytes() == b""
        os.close(receive_output(survivor.theirs))
        successor = survivor.theirs.recv().member
        assert successor == Member(node.devices[0], 2) and survivor.exitcode is None
        survivor.send(Ready(successor))
        await node.written(lambda m: isinstance(m, AgentRecord) and successor in m.ready)

    with_node(tmp_path, story)


@pytest.mark.parametrize("why", ["a CUDA error", "a drain"])
def test_no_process_outlives_a_rank_after(why: str, tmp_path: Path) -> None:
    async def story(node: Node) -> None:
        survivor = node.spawner.workers[node.devices[0]]
        if why == "a CUDA error":
            error = {"message": {"message": "RuntimeError: CUDA error: illegal memory access"}}
            survivor.spec.error_file.write_text(json.dumps(error))
        else:
            await drained(node)
        survivor.send(RankFailed(1))
        await node.written(lambda m: isinstance(m, Failed))
        assert survivor.exitcode == -9

    with_node(tmp_path, story)


def test_a_fence_strikes_the_silent_worker_and_lets_its_neighbour_s_answer_through(
    tmp_path: Path,
) -> None:
    async def story(node: Node) -> None:
        await node.command(Quiesce(2, True, (), "because"))
        answered, silent = node.devices
        await node.received(answered)
        alive = node.spawner.workers[answered]
        alive.send(answer(Member(answered, 1)))
        await node.command(Fence(Member(silent, 1), FaultKind.HANG, "did not stop"))
        failed = await node.written(lambda m: isinstance(m, Failed))
        assert failed.failure.kind is FaultKind.HANG and failed.failure.device == silent
        await node.command(Fence(Member(answered, 1), FaultKind.HANG, "did not stop"))
        report = await node.written(lambda m: isinstance(m, NodeReport) and bool(m.workers))
        assert report.workers == (answer(Member(answered, 1)),)
        assert alive.exitcode is None and node.spawner.workers[answered] is alive

    with_node(tmp_path, story)


async def drained(node: Node) -> None:
    """The agent is asked to leave, and writes that it did."""
    node.agent.drain()
    record = await node.written(lambda m: isinstance(m, AgentRecord) and m.draining)
    assert len(record.ready) == 2


async def gone(node: Node) -> None:
    """The agent's record is gone."""

    async def no_record() -> None:
        async for change in node._written:
            if change.value is None and change.key == agent_key("job", 0):
                return

    await asyncio.wait_for(no_record(), TIMEOUT_SECONDS)


def test_a_draining_agent_leaves_when_it_may_and_its_workers_end_with_it(tmp_path: Path) -> None:
    async def story(node: Node) -> None:
        await drained(node)
        alive = [node.spawner.workers[device] for device in node.devices]
        await node.command(Leave(0, 2))
        await node.command(Quiesce(2, False, (), "node0 drains"))
        for worker in alive:
            # Who is meant is another life of this node's agent: this one goes on.
            await node.received(worker.spec.member.device)
            assert worker.exitcode is None
        await node.command(Leave(0, 1))
        await gone(node)
        assert all(worker.exitcode is not None for worker in alive)

    assert with_node(tmp_path, story) is Departure.DRAINED


def test_an_agent_ends_only_after_the_children_of_its_workers(tmp_path):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, process_group=0) as orphan:

        async def story(node):
            node.spawner.workers[node.devices[0]].pid = orphan.pid
            orphan.kill()

        with_node(tmp_path, story)
        with pytest.raises(ProcessLookupError):
            os.killpg(orphan.pid, 0)


def test_a_draining_agent_starts_no_more_processes(tmp_path: Path) -> None:
    async def story(node: Node) -> None:
        await drained(node)
        first = node.spawner.workers[node.devices[0]]
        first.kill()
        await node.written(lambda m: isinstance(m, AgentRecord) and len(m.ready) == 1)
        assert node.spawner.workers[node.devices[0]] is first
        await node.command(Leave(0, 1))
        await gone(node)

    with_node(tmp_path, story)


def step(node: Node, slot: int, number: int, *, awaited: bool = False) -> StepDone:
    return step_done(1, Member(node.devices[slot], 1), number, 1.0, awaited=awaited)


def is_progress(message: object) -> bool:
    return isinstance(message, NodeProgress)


def test_a_report_that_is_not_awaited_is_written_with_the_next_one_that_is(tmp_path: Path) -> None:
    async def story(node: Node) -> None:
        first, second = (node.spawner.workers[device] for device in node.devices)
        for number in range(3):
            second.send(step(node, 1, number))
        second.send(awaited := PhaseDone(1, Member(node.devices[1], 1), RecoveryPhase.RESUME, 1.0))
        progress = await node.written(is_progress)
        assert progress.reports == (*(step(node, 1, number) for number in range(3)), awaited)
        first.send(step(node, 0, 3, awaited=True))
        progress = await node.written(is_progress)
        assert progress.reports == (step(node, 0, 3, awaited=True),)
        assert {each.member.device.index: each.committed for each in progress.statuses} == {
            0: 3,
            1: 2,
        }

    with_node(tmp_path, story)


def heartbeat(node: Node, slot: int, waiting: float | None) -> WorkerHeartbeat:
    span = Span(Activity.VOTE, 4, 1, cold=False, own_seconds=0.0, longest_wait_seconds=0.0)
    return WorkerHeartbeat(Heartbeat(node.devices[slot], 1, span, waiting, ()))


def test_a_stall_is_written_at_once_and_so_is_its_end(tmp_path: Path) -> None:
    async def story(node: Node) -> None:
        first, second = (node.spawner.workers[device] for device in node.devices)
        second.send(heartbeat(node, 1, waiting=200.0))
        first.send(heartbeat(node, 0, waiting=300.0))
        progress = await node.written(is_progress)
        assert (progress.node, progress.reports) == (0, ())
        stall = progress.stall
        assert (stall.device, stall.activity, stall.generation) == (
            node.devices[0],
            Activity.VOTE,
            1,
        )
        second.send(heartbeat(node, 1, waiting=None))
        assert (await node.written(is_progress)).stall is None

    with_node(tmp_path, story, heartbeat_seconds=0.02)


def test_an_agent_that_is_not_dismissed_leaves_after_the_drain_timeout(tmp_path: Path) -> None:
    async def story(node: Node) -> None:
        await drained(node)
        await gone(node)

    departure = with_node(tmp_path, story, drain_timeout_seconds=0.05)
    assert departure is Departure.UNDRAINED


async def drop(node: Node) -> None:
    """Continue without the agent's first life, as a leader does."""
    await node.store.delete(permit_key("job", 0, 1))
    await node.store.delete(agent_key("job", 0))


def test_a_draining_agent_that_is_given_up_begins_no_new_life(tmp_path: Path) -> None:
    async def story(node: Node) -> None:
        await drained(node)
        await drop(node)
        assert node.serving is not None
        await asyncio.wait_for(asyncio.shield(node.serving), TIMEOUT_SECONDS)

    assert with_node(tmp_path, story) is Departure.UNDRAINED


def test_a_fault_that_struck_is_known_to_all_before_the_failure_it_caused(tmp_path: Path) -> None:
    async def story(node: Node) -> None:
        first, second = node.devices
        struck = node.spawner.workers[first]
        assert struck.spec.faults == FAULTS
        struck.send(FaultFired(1, Member(first, 1), 3, "vote", 0.0))
        struck.kill()
        written = [
            await node.written(lambda m: isinstance(m, FaultFiredNotice | Failed)) for _ in range(2)
        ]
        assert written[0] == FaultFiredNotice(1) and written[1].fault == 1
        await node.received(second)
        # One of another node's workers was struck.
        await node.command(FaultFiredNotice(2))
        await node.received(second)
        node.spawner.workers[second].kill()
        await node.written(lambda m: isinstance(m, AgentRecord) and Member(second, 2) in m.ready)
        assert node.spawner.workers[first].spec.faults == FAULTS[1:]
        assert node.spawner.workers[second].spec.faults == ()

    with_node(tmp_path, story)


def test_a_report_that_is_not_awaited_is_written_in_the_end(tmp_path: Path) -> None:
    async def story(node: Node) -> None:
        node.spawner.workers[node.devices[0]].send(step(node, 0, 0))
        assert (await node.written(is_progress)).reports == (step(node, 0, 0),)

    with_node(tmp_path, story, report_seconds=0.01)


def test_steps_are_written_before_the_answers(tmp_path: Path) -> None:
    async def story(node: Node) -> None:
        workers = [node.spawner.workers[device] for device in node.devices]
        await node.command(Quiesce(2, True, (), "because"))
        for slot, worker in enumerate(workers):
            await node.received(node.devices[slot])
            worker.send(step(node, slot, 0))
            worker.send(answer(worker.spec.member))
        written = await node.written(lambda m: isinstance(m, NodeProgress | NodeReport))
        assert written.reports == tuple(step(node, slot, 0) for slot in range(2))
        assert len((await node.written(lambda m: isinstance(m, NodeReport))).workers) == 2

    with_node(tmp_path, story)


def test_what_its_fork_server_did_not_fork_is_forked_by_the_next(tmp_path: Path) -> None:
    async def story(node: Node) -> None:
        spawner, (first, second) = node.spawner, node.devices
        spawner.forks = False
        spawner.workers[first].kill()
        failed = await node.written(lambda m: isinstance(m, Failed))
        assert failed.failure.device == first
        # A message to all workers comes in between.
        await node.command(FaultFiredNotice(2))
        await node.received(second)
        spawner.tell(ForkServerEnded("killed"))
        (connection,) = spawner.asked.values()
        connection.close()
        spawner.asked.clear()
        lost = await node.written(is_progress)
        assert lost.reports == (ForkServerLost(0, 1, 1, "killed"),)
        # While there is none, nothing is asked for.
        spawner.workers[second].kill()
        await node.written(lambda m: isinstance(m, Failed))
        assert spawner.asked == {}
        spawner.forks = True
        spawner.tell(Notice.FORK_SERVER_READY)
        assert (await node.written(is_progress)).reports == (ForkServerReady(0),)
        record = await node.written(lambda m: isinstance(m, AgentRecord) and len(m.ready) == 2)
        assert record.ready == (Member(first, 3), Member(second, 2))

    with_node(tmp_path, story)


def test_a_new_worker_begins_with_a_whole_plan(tmp_path: Path) -> None:
    async def story(node: Node) -> None:
        cluster = Cluster(job_shape())
        device, lost = node.devices
        first, again = cluster.plans[1], cluster.plan(1)
        change = publication({1: first}, again)
        await node.command(Adopt(first))
        assert await node.received(device) == await node.received(lost) == Adopt(first)
        await node.command(Quiesce(2, True, (), "because"))
        assert isinstance(await node.received(device), Quiesce)
        await node.command(change)
        assert isinstance(change, PlanChange) and await node.received(device) == change
        node.spawner.workers[lost].kill()
        await node.written(lambda m: isinstance(m, AgentRecord) and Member(lost, 2) in m.ready)
        assert await node.received(lost) == Adopt(again)

    with_node(tmp_path, story)


def test_snapshots_are_fenced_when_reported_and_outlive_the_registration(
    tmp_path: Path,
) -> None:
    async def story(node: Node) -> None:
        key = agent_key("job", 0)
        record = decode("job", key, await node.store.get(key))
        assert record.rack == "r1"
        plan = RankSetup(servers={0: record.snapshots}, buddies={})
        token = node.spawner.workers[node.devices[0]].spec.token
        with closing(SnapshotWriter(plan, 0, token, 1, 0, 1)) as writer:
            await node.command(Quiesce(2, False, (), "because"))
            for device in node.devices:
                await node.received(device)
            # Ranks that are asked to pause still take their snapshots.
            for step in (0, 1):
                writer.memory(step, 8)
                writer.finalize(step, step, b"")
            for device in node.devices:
                node.spawner.workers[device].send(answer(Member(device, 1)))
            report = await node.written(lambda m: isinstance(m, NodeReport))
            assert [held.snapshot for held in report.snapshots] == [(1, 0), (1, 1)]
            with pytest.raises(ConnectionError, match="generation 1 is over"):
                writer.release(1)

        restore = SnapshotId(1, 1)
        planned = first_plan(servers=plan.servers, restore=restore, holders=((0,),))
        await node.command(Adopt(msgspec.structs.replace(planned, generation=2)))
        await node.received(node.devices[0])
        for snapshot in (SnapshotId(1, 0), restore):
            await node.command(WriteSnapshot(snapshot, (0,), snapshot.folder_in(str(tmp_path))))
            progress = await node.written(lambda m: isinstance(m, NodeProgress))
            (written,) = progress.reports
            assert (written.snapshot, not written.problem) == (snapshot, snapshot == restore)
        assert newest_on_disk(str(tmp_path)) == restore

        await drop(node)
        report = await node.written(lambda m: isinstance(m, NodeReport))
        assert [held.snapshot for held in report.snapshots] == [restore]

    with_node(tmp_path, story, rack="r1")


@pytest.mark.parametrize(
    "ending", ["no leader", "no store", "drain timeout", "broken host", "leader's bug"]
)
def test_an_agent_saves_its_snapshots_before_it_exits_and_retries_a_failed_write(
    tmp_path, monkeypatch, ending
):
    write_shard, errors = files.write_shard, [OSError(errno.EIO, "Input/output error")]

    def fail_once(*args):
        if errors:
            raise errors.pop()
        write_shard(*args)

    monkeypatch.setattr(files, "write_shard", fail_once)
    monkeypatch.setattr(snapshot_keeper, "FIRST_PAUSE_SECONDS", 0.01)
    monkeypatch.setattr(agent, "LEADER_SECONDS", 0.05 if ending.startswith("no") else 600)
    times_out = ending in ("drain timeout", "broken host")
    health = HealthConfig(drain_timeout_seconds=0.05 if times_out else 600)
    # An agent that leaves of its own accord outlasts the time limit for a save.
    seconds = 0 if ending == "broken host" else 60

    async def story():
        node = Node(tmp_path, health, save=str(tmp_path), save_seconds=seconds)
        serving = asyncio.create_task(node.agent.run())
        record = await node.written(lambda m: isinstance(m, AgentRecord) and len(m.ready) == 2)
        plan = RankSetup(servers={0: record.snapshots}, buddies={})
        token = node.spawner.workers[node.devices[0]].spec.token
        with closing(SnapshotWriter(plan, 0, token, 1, 0, 1)) as writer:
            for step in (0, 1):
                writer.memory(step, 8)
                writer.finalize(step, step, b"")
        if ending == "no store":
            is_rejoining = asyncio.Event()
            node.store.get = lambda _: is_rejoining.set() or asyncio.Future()
            await drop(node)
            await is_rejoining.wait()
        if ending == "leader's bug":
            await node.command(Stop("KeyError", "failed"))
        elif ending == "broken host":
            node.agent.give_up_host()
        else:
            node.agent.drain()
        await asyncio.wait_for(serving, TIMEOUT_SECONDS)

    asyncio.run(story())
    assert sorted(held.snapshot for held in files.shards_on_disk(str(tmp_path))) == [(1, 0), (1, 1)]


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (hardware.NodeHardware, "_probes"),
        (Monitor, "check"),
        (Monitor, "_read_due"),
        (Liveness, "stalled"),
        (progress.PendingProgress, "record_stall"),
        (progress, "thinned"),
    ],
)
def test_a_side_job_that_raises_runs_again_and_kills_no_worker(tmp_path, monkeypatch, owner, name):
    calls = []

    def buggy(*_):
        calls.append(name)
        raise KeyError("a bug")

    monkeypatch.setattr(owner, name, buggy)
    monkeypatch.setattr(own_errors, "FIRST_PAUSE_SECONDS", 0.001)
    monkeypatch.setattr(hardware, "LOOK_SECONDS", 0.001)

    async def story(node: Node) -> None:
        worker = node.spawner.workers[node.devices[0]]
        done = step_done(1, worker.spec.member, 0, 1.0, awaited=True)
        async with asyncio.timeout(TIMEOUT_SECONDS) as limit:
            while len(calls) < 2:
                # Python 3.11's wait_for may swallow the cancellation.
                assert not limit.expired()
                worker.send(done)
                await node.written(lambda m: isinstance(m, NodeProgress) and done in m.reports)
        assert worker.exitcode is None

    assert with_node(tmp_path, story, heartbeat_seconds=0.05) is Departure.JOB_OVER
    assert flush_logs()
    assert "Traceback" in (tmp_path / "errors.log").read_text()


def test_an_agent_that_raises_registers_again_but_not_forever(tmp_path, monkeypatch):
    monkeypatch.setattr(AgentMachine, "_announce", lambda *_: {}["a bug"])
    monkeypatch.setattr(own_errors, "FIRST_PAUSE_SECONDS", 0.001)
    lives = []

    async def story(node: Node) -> None:
        await node.command(Quiesce(2, True, (), "because"))
        record = await node.written(lambda m: isinstance(m, AgentRecord) and len(m.ready) == 2)
        lives.append(record.life)
        await node.command(Quiesce(3, True, (), "because"))

    with pytest.raises(KeyError, match="a bug"):
        with_node(tmp_path, story, restarts=1)
    assert flush_logs()
    assert lives == [2] and "a bug" in (tmp_path / "errors.log").read_text()

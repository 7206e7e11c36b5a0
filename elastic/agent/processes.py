"""Starting, reading from, watching and killing the worker processes of a node.

This module runs in one event loop. `elastic.agent.machine` makes all decisions except those of
`health.liveness`. Each worker has its own Unix process group. The whole group is killed before the
worker's exit is delivered as an event, so a worker that is reported as failed has no process left.

The exception is a worker that reports `RankFailed`. It has ended all processes that have run the
script, and is a *survivor*. If nothing points to the GPU, and the machine asks for a new worker as
it handles the failure, the survivor becomes that worker. Otherwise its group is killed too.
"""

from __future__ import annotations

import asyncio
import os
import select
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import TypeAlias

import msgspec

from everstep.elastic.agent import events
from everstep.elastic.agent.events import Event
from everstep.elastic.agent.fork_server import send_output
from everstep.elastic.agent.spawn import Child, Spawner, reap_orphans
from everstep.elastic.agent.storage_probe import StorageProbe
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.faults.schema import Fault
from everstep.elastic.linux import stacks
from everstep.elastic.linux.shared_memory import why_bus_error
from everstep.elastic.linux.spool import PipedSpool, await_spooled
from everstep.elastic.linux.starting import KILL_SECONDS
from everstep.elastic.linux.threads import in_thread
from everstep.elastic.protocol.messages import (
    AgentMessage,
    StorageChecked,
    StorageHolds,
    WorkerHeartbeat,
    WorkerMessage,
)
from everstep.elastic.protocol.profiles import ProfileProgress
from everstep.elastic.protocol.topology import Member
from everstep.elastic.run_files.output import open_worker_log
from everstep.elastic.run_files.own_errors import ErrorLog, keep_running
from everstep.elastic.run_files.redaction import redacted, with_redacted_errors
from everstep.elastic.store.job_clock import JobClock
from everstep.health.classify import ProcessExited
from everstep.health.error_causes import OF_DEVICE, ErrorCause, cause_of_crash
from everstep.health.events import DeviceId
from everstep.health.liveness import Liveness
from everstep.health.policy import look_seconds, storage_look_seconds
from everstep.health.probes.process import (
    HUNG_WORKER,
    ProcessProbe,
    error_file,
    read_error,
    read_exit,
)
from everstep.health.rules import NO_RULES, Rules

ERROR_FILE_SECONDS = 1.0
"""How long the report of a worker's exit waits for its error file on shared storage."""
ORPHAN_SECONDS = 2.0
"""How long the killed children of workers get to exit. Storage may hold one for much longer."""


@dataclass(frozen=True, slots=True)
class WorkerSpec:
    """The arguments with which a worker process is started."""

    member: Member
    host: str
    health: HealthConfig
    faults: tuple[Fault, ...]
    clock: JobClock
    started_at: float
    """The time on `clock` at which the worker's agent was started."""
    payload: str
    """The job's data for the training code, which the agent passes on without reading it."""
    error_file: Path
    """The file in which the worker records an exception."""
    thorough: bool = False
    """Whether the device has failed before, and must pass all burn-in checks."""
    token: str = field(default="", repr=False)
    """The job's token, which authenticates the worker at the agents' ports."""
    rendezvous: str = ""
    """The host:port of the rendezvous store of the worker's own agent."""
    debug_log: str = ""
    """The address of the node's debug log, if that is on."""
    spool: Path = Path("/proc/self/fd/2")
    """Where the worker can read back the end of its output."""
    skips_burn_in: bool = False
    """Whether the job does without the burn-in, because every GPU has failed it."""


class RankFailed(msgspec.Struct, frozen=True, tag="RankFailed", array_like=True):
    """A worker's last message, in place of an exit with `status`."""

    status: int


WorkerMain: TypeAlias = Callable[[Connection, WorkerSpec], None]


@dataclass(frozen=True, slots=True)
class NodeSpec:
    """The arguments with which an agent is started."""

    job: str
    node: int
    host: str
    """The address at which other nodes reach this node."""
    devices: tuple[DeviceId, ...]
    """The devices of the node that the job uses."""
    health: HealthConfig
    faults: tuple[Fault, ...]
    logs: Path
    worker_main: WorkerMain
    payload: str
    clock: JobClock
    started_at: float
    """The time on `clock` at which the agent was started."""
    rules: Rules = NO_RULES
    """The rules that classify hardware problems."""
    kube_node: str = ""
    """The name of the Kubernetes node, if it is known."""
    token: str = field(default="", repr=False)
    """The secret with which the job's processes authenticate each other (`elastic.wire.frames`)."""
    rack: str = ""
    """The name of the group of nodes that may fail together with this node, if it is known."""
    host_name: str = ""
    """The name by which operators know the node. The journal reports it with each failure."""
    save: str = ""
    """Megatron's --save directory, to which the agent writes its snapshots if it must exit."""
    save_seconds: float = 0.0
    """The time for which the agent keeps trying to write them."""
    snapshot_hosts: tuple[str, ...] = ()
    """The node's addresses besides `host` over which snapshots may travel."""
    names_snapshot_network: bool = False
    """Whether the user has chosen these addresses."""
    absent: tuple[DeviceId, ...] = ()
    """The node's further devices, for which this host has no GPU."""
    restarts: int = 0
    """The number of its own errors in a row after which the agent still registers again."""
    secrets: frozenset[str] = field(default=frozenset(), repr=False)
    """What to redact from the workers' errors, besides the secrets of the agent's own process."""
    debug_log: str = ""
    """The address of the node's debug log, if that is on."""


@dataclass(slots=True)
class _Process:
    """A requested worker process whose exit has not been delivered yet.

    `child` is None until the process is forked, and `early` holds the messages sent before then.
    It is None again once the process has exited, while `reading` reads its error file.
    """

    member: Member
    connection: Connection
    log: Path
    spool: PipedSpool
    readable: select.poll
    child: Child | None = None
    survivor: Child | None = None
    early: list[bytes] = field(default_factory=list)
    is_unwanted: bool = False
    reading: asyncio.Task[str] | None = None
    dumping: asyncio.Task[None] | None = None

    def close(self) -> None:
        if self.dumping is not None:
            self.dumping.cancel()
        self.connection.close()
        self.spool.close()

    @property
    def has_room(self) -> bool:
        """Whether most of the connection's buffer is free."""
        writable = select.poll()
        writable.register(self.connection, select.POLLOUT)
        return bool(writable.poll(0))


def _points_to_gpu(exited: ProcessExited) -> bool:
    text = "\n".join((exited.raised, *exited.log))
    return bool(OF_DEVICE.search(text)) or cause_of_crash(text) is ErrorCause.HARDWARE


def _reap_late(child: Child) -> None:
    asyncio.get_running_loop().remove_reader(child.sentinel)
    child.join()


class NodeProcesses:
    """The worker processes of a node, during one registration of the node's agent.

    `deliver` receives the events. `call` wraps each callback from the event loop, and ends the
    registration if the callback raises an exception.
    """

    def __init__(
        self,
        spec: NodeSpec,
        spawner: Spawner,
        deliver: Callable[[Event], None],
        call: Callable[..., None],
    ) -> None:
        self._spec = spec
        self.rendezvous = ""
        """The address of the agent's rendezvous store, once that listens."""
        self.faults = list(spec.faults)
        self._spawner = spawner
        self._deliver = deliver
        self._call = call
        self._errors = ErrorLog(spec.logs)
        self._processes: dict[Member, _Process] = {}
        # Process groups of ended workers, until nothing is left of them.
        self._left: set[int] = set()
        self._survivors: dict[DeviceId, Child] = {}
        self._liveness = Liveness(spec.health, time.monotonic())
        self._probe = ProcessProbe(self._liveness, self._process_ids)
        self._decoder = msgspec.msgpack.Decoder(list[WorkerMessage | RankFailed])

    async def watch(self) -> None:
        """Check for hung workers, hung storage and a stall of the whole node, until canceled."""
        logs = self._spec.logs
        await asyncio.gather(
            keep_running("Watching for hangs", self._watch, logs),
            keep_running("Watching the storage", self._watch_storage, logs),
        )

    async def _watch_storage(self) -> None:
        liveness = self._liveness
        probe = StorageProbe()
        what = ""
        while True:
            await asyncio.sleep(storage_look_seconds(self._spec.health))
            hanging = await in_thread(probe.look, dict(self._process_ids()), liveness.still())
            devices = liveness.hold(hanging)
            is_moving = liveness.moves_despite_storage
            if hanging or what or is_moving:
                what = next((hanging[it] for it in (*devices, *hanging) if it in hanging), "")
                held = tuple(sorted(it for it in self._processes if it.device in devices))
                timeout = liveness.collective_timeout
                report = StorageChecked(self._spec.node, what, held, timeout, is_moving)
                self._deliver(events.StorageNews(report))

    async def _watch(self) -> None:
        seconds = look_seconds(self._spec.health)
        while True:
            await asyncio.sleep(seconds)
            self._left = set(filter(reap_orphans, self._left))
            signals = self._probe.poll(time.monotonic())
            for signal in signals:
                child = self._processes[Member(signal.device, signal.incarnation)].child
                if child is None:
                    # The fork server did not even fork the worker in time.
                    self._spawner.replace_server()
            for signal in signals:
                self._deliver(events.WorkerHangs(signal, self._liveness.hang_of(signal)))
            self._deliver(events.StallChecked(self._liveness.stalled()))

    def spawn(
        self, member: Member, faults: Collection[int], *, thorough: bool, skips_burn_in: bool
    ) -> None:
        """Request the process of the worker `member`, in which the injected `faults` may fire."""
        device = member.device
        spec = self._spec
        log = spec.logs / member.log_name
        survivor = None if thorough else self._survivors.pop(device, None)
        connection = survivor.connection if survivor else self._spawner.fork()
        spool = open_worker_log(log)
        worker = WorkerSpec(
            member=member,
            host=spec.host,
            health=spec.health,
            faults=tuple(fault for fault in self.faults if fault.id in faults),
            clock=spec.clock,
            started_at=spec.started_at,
            rendezvous=self.rendezvous,
            payload=spec.payload,
            error_file=error_file(log),
            thorough=thorough,
            skips_burn_in=skips_burn_in,
            token=spec.token,
            debug_log=spec.debug_log,
            spool=spool.path,
        )
        self._liveness.started(device, member.incarnation, time.monotonic())
        # Connection.poll creates a selector on every call, which costs half as much as a message.
        readable = select.poll()
        readable.register(connection.fileno(), select.POLLIN)
        process = self._processes[member] = _Process(member, connection, log, spool, readable)
        if survivor is None:
            loop = asyncio.get_running_loop()
            loop.add_reader(connection.fileno(), self._call, self._begin, process, worker)
            return
        # If the process has died, its sentinel reveals that.
        with suppress(OSError):
            connection.send_bytes(b"")
            send_output(connection, spool.pipe)
            connection.send(worker)
        self._follow(process, survivor)

    def send(self, message: AgentMessage, members: Collection[Member]) -> None:
        """Send `message` to these workers."""
        if isinstance(message, StorageHolds):
            self._liveness.hold_all()
            # A worker that storage blocks reads nothing, and a full socket would block the agent.
            members = [it for it in members if self._processes[it].has_room]
        encoded = msgspec.msgpack.encode(message)
        for member in members:
            process = self._processes[member]
            if process.child is None:
                process.early.append(encoded)
                continue
            # A process that died meanwhile is noticed by its sentinel.
            with suppress(OSError):
                process.connection.send_bytes(encoded)

    def kill(self, member: Member, *, is_hung: bool = False) -> None:
        """Kill the process group of a worker, now or as soon as the worker is forked.

        One that `is_hung` first gets a moment to dump its stacks.
        """
        process = self._processes[member]
        process.is_unwanted = True
        if process.child is None:
            return
        if not is_hung:
            process.child.kill()
        elif process.dumping is None:
            process.dumping = asyncio.create_task(self._dump_and_kill(process))

    async def _dump_and_kill(self, process: _Process) -> None:
        def dump(pid: int, log: int) -> None:
            try:
                stacks.dump_stacks(pid, HUNG_WORKER, log)
            finally:
                os.close(log)

        with self._errors.contained("Dumping a hung worker's stacks"), suppress(TimeoutError):
            if process.child is not None:
                dumped = in_thread(dump, process.child.pid, os.dup(process.spool.pipe))
                await asyncio.wait_for(dumped, 2 * stacks.MAX_SECONDS + stacks.NATIVE_SECONDS)
        if process.child is not None:
            process.child.kill()

    def kill_each(self) -> None:
        """Kill all workers, whose ends are then delivered as usual."""
        for member in self._processes:
            self.kill(member)

    def kill_all(self) -> None:
        """Kill all workers without delivering any events."""
        loop = asyncio.get_running_loop()
        for process in self._processes.values():
            process.child = process.child or process.survivor
        children = [known.child for known in self._processes.values() if known.child is not None]
        for process in self._processes.values():
            loop.remove_reader(process.connection.fileno())
            if process.child is not None:
                loop.remove_reader(process.child.sentinel)
                process.child.kill()
            # A process that is forked after this exits by itself.
            process.close()
        deadline = time.monotonic() + KILL_SECONDS
        for child in children:
            if wait([child.sentinel], max(0.0, deadline - time.monotonic())):
                child.join()
                self._left.add(child.pid)
            else:
                loop.add_reader(child.sentinel, _reap_late, child)
        self._processes.clear()
        deadline = time.monotonic() + ORPHAN_SECONDS
        while self._left and time.monotonic() < deadline:
            time.sleep(0.005)
            self._left = set(filter(reap_orphans, self._left))

    def _process_ids(self) -> Iterator[tuple[DeviceId, int]]:
        for member, process in self._processes.items():
            if process.child is not None:
                yield member.device, process.child.pid

    def _begin(self, process: _Process, worker: WorkerSpec) -> None:
        """Start the worker in its newly forked process, or report that the fork failed."""
        member = process.member
        connection = process.connection
        loop = asyncio.get_running_loop()
        loop.remove_reader(connection.fileno())
        try:
            child = self._spawner.begin(
                connection, self._spec.worker_main, process.spool.pipe, worker
            )
        except (EOFError, OSError):
            process.close()
            self._liveness.ended(member.device, member.incarnation)
            del self._processes[member]
            self._deliver(events.NotForked(member))
            return
        self._follow(process, child)
        for message in process.early:
            with suppress(OSError):
                connection.send_bytes(message)
        if process.is_unwanted:
            child.kill()

    def _follow(self, process: _Process, child: Child) -> None:
        process.child = child
        loop = asyncio.get_running_loop()
        loop.add_reader(process.connection.fileno(), self._call, self._read, process)
        loop.add_reader(child.sentinel, self._call, self._ended, process)

    def _read(self, process: _Process) -> None:
        """Deliver the messages that are waiting on a worker's connection."""
        try:
            while process.readable.poll(0):
                for message in self._decoder.decode(process.connection.recv_bytes()):
                    if isinstance(message, WorkerHeartbeat):
                        self._liveness.observe(message.heartbeat, time.monotonic())
                        continue
                    if isinstance(message, RankFailed):
                        self._survived(process, message.status)
                        return
                    if isinstance(message, ProfileProgress):
                        self._liveness.excuse(*process.member, message.pause, time.monotonic())
                    shown = with_redacted_errors(message, self._spec.secrets)
                    self._deliver(events.WorkerWrote(process.member, shown))
        except (EOFError, OSError):
            asyncio.get_running_loop().remove_reader(process.connection.fileno())

    def _survived(self, process: _Process, status: int) -> None:
        """Deliver the exit of a worker whose process lives on."""
        assert process.child is not None
        loop = asyncio.get_running_loop()
        loop.remove_reader(process.child.sentinel)
        loop.remove_reader(process.connection.fileno())
        process.survivor = process.child
        self._report_end(process, status)

    def _dismiss(self, survivor: Child) -> None:
        def reap() -> None:
            _reap_late(survivor)
            self._left.add(survivor.pid)

        survivor.kill()
        survivor.connection.close()
        asyncio.get_running_loop().add_reader(survivor.sentinel, reap)

    def _ended(self, process: _Process) -> None:
        """Kill the rest of a dead worker's process group, and deliver the worker's exit."""
        child = process.child
        assert child is not None, f"{process.member} was not forked"
        loop = asyncio.get_running_loop()
        loop.remove_reader(child.sentinel)
        child.kill()
        self._read(process)
        if process.survivor is not None:
            # Its last message has begun the report.
            return
        loop.remove_reader(process.connection.fileno())
        status = child.join()
        self._left.add(child.pid)
        self._report_end(process, status)

    def _report_end(self, process: _Process, status: int) -> None:
        member = process.member
        process.child = None
        step = self._liveness.last_step(*member)
        self._liveness.ended(member.device, member.incarnation)
        exited = ProcessExited(*member, status, "")
        with self._errors.contained("Reading a dead worker's log"):
            await_spooled(process.spool.pipe)
            exited = read_exit(*member, status, process.spool.path)
        exited = replace(exited, cause=why_bus_error(status))
        ended_at = self._spec.clock.now()

        def deliver(reading: asyncio.Task[str]) -> None:
            if reading.cancelled() or self._processes.pop(member, None) is None:
                return
            found = replace(exited, raised=reading.result() or exited.raised)
            shown = ProcessExited(**redacted(asdict(found), self._spec.secrets))
            if (survivor := process.survivor) is None:
                process.close()
            else:
                process.spool.close()
                if process.is_unwanted or _points_to_gpu(found) or wait([survivor.sentinel], 0):
                    self._dismiss(survivor)
                else:
                    self._survivors[member.device] = survivor
            self._deliver(events.WorkerEnded(member, shown, ended_at, step))
            if survivor := self._survivors.pop(member.device, None):
                self._dismiss(survivor)

        process.reading = asyncio.create_task(self._recorded_error(process.log))
        process.reading.add_done_callback(partial(self._call, deliver))

    async def _recorded_error(self, log: Path) -> str:
        with self._errors.contained("Reading a dead worker's error file"), suppress(TimeoutError):
            async with asyncio.timeout(ERROR_FILE_SECONDS):
                return await in_thread(read_error, error_file(log))
        return ""

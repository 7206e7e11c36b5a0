"""A simulated node: the host on which `elastic.agent.agent` runs, and the processes on it.

The agent is the product's, on virtual time and over the simulated store; the node stays when its
agent dies, with all its workers, and is started again. Simulated are the processes of a node: the
time that they take to start and plans to arrive, the pipes from workers, and injected faults. What
a worker wrote before it died is read, as from a real pipe.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING

from sim_clocks import SimClocks
from sim_hardware import SimHardware
from sim_loop import SimLoop
from sim_process import Process
from sim_ranks import SimWorker
from sim_watch import Watch
from store_port import JOB, StorePort

from everstep.elastic.agent import events
from everstep.elastic.agent.agent import Agent
from everstep.elastic.agent.events import Departure, Event, Notice
from everstep.elastic.agent.processes import NodeSpec
from everstep.elastic.agent.spawn import ServerEvent
from everstep.elastic.config.device_rules import load_rules
from everstep.elastic.protocol.messages import Adopt, AgentMessage, FaultFired
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.topology import Member
from everstep.health.classify import ProcessExited, Signal
from everstep.health.events import DeviceId

if TYPE_CHECKING:
    from world import World

RULES = load_rules()


class SimAgent:
    """A node and its agent. `processes` are those of its present life; None: there is none."""

    def __init__(self, world: World, node: int, devices: tuple[DeviceId, ...]) -> None:
        self.world = world
        self.node = node
        self.processes: SimProcesses | None = None
        self.leaving = False
        self.process = Process(world.clock, f"agent {node}")
        self.process.dead = True
        self.clocks = SimClocks(world.clock, f"node {node}")
        self._spec = NodeSpec(
            JOB,
            node,
            "",
            devices,
            world.agent_health,
            world.faults,
            Path(),
            lambda *_: None,
            "",
            self.clocks,
            0.0,
            rules=RULES,
            rack=f"rack{node % 3}" if world.clock.seed % 2 else "",
            save=world.checkpoints.location if world.checkpoints.is_on else "",
            save_seconds=world.checkpoints.timeout_seconds,
        )
        self.devices = devices
        self.hardware: SimHardware | None = None
        self.rng = Random(f"{world.clock.seed} disk {node}")
        self._returns_after: float | None = None
        self.life = 0
        self._listens = False
        self._when_gone: list[Callable[[], None]] = []

    def start(self) -> None:
        """An agent is started on the node, which has none."""
        assert self.process.dead, self.process.name
        self.process = process = Process(self.world.clock, f"agent {self.node}")
        self.fork_server = SimForkServer(process)
        self._store = StorePort(self.world.store, process)
        self._agent = Agent(
            self._spec,
            self._store,
            self.fork_server,
            make_processes=lambda *args: SimProcesses(self, *args),
            make_rendezvous=lambda _: _SimRendezvous(self),
            make_hardware=lambda _, deliver: SimHardware(self, deliver),
            make_snapshots=self.world.new_memory,
        )
        self._loop = SimLoop(self.world.clock, self.clocks, process, self._run())

    def kill(self) -> None:
        """The agent dies, if there is one, and its workers with it."""
        if not self.process.dead:
            self.process.dead = True
            self.leaving = False
            self.world.store.falter(self.process)
            for worker in self.workers():
                self.world.end_process(worker)
            self.stop_listening()
            self._loop.close()
            self.processes = None

    def listen(self) -> str:
        """A life begins to serve its rendezvous; returns the address."""
        self.life += 1
        self._listens = True
        return f"node{self.node}:{self.life}"

    def stop_listening(self) -> None:
        """Nobody listens any more where the present life did."""
        self._listens = False
        callbacks, self._when_gone = self._when_gone, []
        for callback in callbacks:
            callback()

    def when_gone(self, life: int, callback: Callable[[], None]) -> None:
        """Call `callback` when nobody listens any more where that life does."""
        if self._listens and self.life == life:
            self._when_gone.append(callback)
        else:
            callback()

    def serves(self, life: int) -> bool:
        """Whether the rendezvous of that life is up."""
        return self._listens and self.life == life and not self.process.stopped

    def drain(self, returns_after: float | None) -> None:
        """The agent is to leave, and another is started so long after it, or none."""
        self.leaving, self._returns_after = True, returns_after
        self._agent.drain()
        self.world.clock.after(
            self._spec.health.drain_timeout_seconds, self._leave_anyway, self.process
        )

    def _leave_anyway(self, process: Process) -> None:
        if not process.dead:
            self.world.clock.log("agent %d leaves unasked", self.node)
            self.world.oracle.avoidance.is_calm = False

    def workers(self) -> list[SimWorker]:
        """The node's worker processes."""
        return list(self.processes.workers.values()) if self.processes is not None else []

    async def _run(self) -> None:
        clock = self.world.clock
        try:
            await self.clocks.join(self._store, JOB)
            departure = await self._agent.run()
        except Exception as error:
            clock.fail(error)
            return
        clock.log("agent %d ends: %s", self.node, departure)
        if departure is Departure.DRAINED:
            self.world.oracle.let_go(self.node, self.life)
        self._exits(departure)

    def _exits(self, departure: Departure) -> None:
        if departure not in (Departure.JOB_OVER, Departure.SAVED):
            self.world.clock.after(0.0, self._left)

    def _left(self) -> None:
        self.kill()
        if self._returns_after is not None:
            self.world.clock.after(self._returns_after, self.start)


class SimForkServer:
    """What an agent's processes are forked from, as `elastic.agent.spawn.Spawner` keeps it.

    `number` counts the fork servers that the agent had. `is_reported_ready`: the agent takes the
    present one for ready.
    """

    def __init__(self, process: Process) -> None:
        self.number = 0
        self.is_reported_ready = False
        self._process = process
        self._listener: Callable[[ServerEvent], None] | None = None
        self._start()

    def add_listener(self, listener: Callable[[ServerEvent], None]) -> None:
        """A life of the agent begins to listen."""
        self._listener = listener
        if self.is_reported_ready:
            listener(Notice.FORK_SERVER_READY)

    def remove_listener(self, listener: Callable[[ServerEvent], None]) -> None:
        """The life is over."""
        self._listener = None

    def kill(self) -> None:
        """The present one dies. The agent notices later, and another one begins its imports."""
        self.number += 1
        self._process.after(self._process.clock.delay(0.3), self._end, self.number)

    def _start(self) -> None:
        clock = self._process.clock
        self._process.after(3.0 * clock.rng.random(), self._be_ready, self.number)

    def _be_ready(self, number: int) -> None:
        if number == self.number:
            self.is_reported_ready = True
            if self._listener is not None:
                self._listener(Notice.FORK_SERVER_READY)

    def _end(self, number: int) -> None:
        self.is_reported_ready = False
        if self._listener is not None:
            self._listener(events.ForkServerEnded("killed"))
        if number == self.number:
            self._start()


class _SimRendezvous:
    """The rendezvous store of a life of `host`; groups look at `Network.meets` for it."""

    def __init__(self, host: SimAgent) -> None:
        self._host = host

    async def start(self, host: str) -> str:
        address = self._host.listen()
        await asyncio.sleep(0.1 * self._host.rng.random())
        return address

    async def close(self) -> None:
        if not self._host.process.dead:
            self._host.stop_listening()


class SimProcesses:
    """The processes of one life, as `elastic.agent.processes.NodeProcesses` has them."""

    def __init__(
        self,
        host: SimAgent,
        spec: NodeSpec,
        spawner: object,
        deliver: Callable[[Event], None],
        call: Callable[..., None],
    ) -> None:
        self.node = spec.node
        self.workers: dict[Member, SimWorker] = {}
        self.deliver = deliver
        self.world = host.world
        self.process = host.process
        self._call = partial(asyncio.get_running_loop().call_soon, call)
        self._fork_server = host.fork_server
        self._may_fire: dict[Member, Collection[int]] = {}
        self._early: dict[Member, list[AgentMessage]] = {}
        # Killed before they were forked, and whether their hardware failed.
        self._unwanted: dict[Member, bool] = {}
        self._plan_due: dict[Member, float] = {}
        self._clocks = host.clocks
        self._watch = Watch(host.clocks, host.world.watch_settings)
        self._hangs: Member | None = None
        self._sees_hardware = False
        host.processes = self

    async def watch(self) -> None:
        """Deliver whether any worker can go on, until cancelled."""
        while True:
            self.deliver(events.StallChecked(self._watch.look(self.workers.values())))
            await asyncio.sleep(self.world.watch_settings.heartbeat_seconds)

    def spawn(
        self, member: Member, faults: Collection[int], *, thorough: bool, skips_burn_in: bool
    ) -> None:
        """Ask for the process of `member`, in which the injected `faults` may fire."""
        clock, server = self.world.clock, self._fork_server
        clock.check(server.is_reported_ready, "%s is to be forked, and nothing can fork it", member)
        self._may_fire[member] = faults
        self._early[member] = []
        delay = clock.delay(0.5)
        clock.after(delay, self.process.call, self._call, self._fork, member, server.number)

    def _fork(self, member: Member, asked: int) -> None:
        """The process is forked, unless the fork server that was asked is gone."""
        early = self._early.pop(member, None)
        if early is None:
            return
        if asked != self._fork_server.number:
            self.deliver(events.NotForked(member))
            return
        clock = self.world.clock
        worker = self.workers[member] = self.world.new_worker(member, self._clocks, self.wrote)
        self._watch.started(member)
        self.world.oracle.exists(worker)
        clock.log("%s starts", member)
        clock.after(0.5 + 2.0 * clock.rng.random(), worker.start)
        for message in early:
            self.send(message, [member])
        if member in self._unwanted:
            self._kill(member, by_hardware=self._unwanted.pop(member))

    def send(self, message: AgentMessage, members: Collection[Member]) -> None:
        """Send `message` to these workers; a plan may arrive late."""
        clock, due = self.world.clock, self._plan_due
        for member in members:
            if member in self._early:
                self._early[member].append(message)
                continue
            delay = 0.0
            if isinstance(message, Adopt | PlanChange):
                # A plan may be overtaken by the next announcement, but not by the next plan.
                late = 2.0 * clock.rng.random() if clock.rng.random() < 0.2 else 0.0
                due[member] = max(due.get(member, 0.0), clock.now + late)
                delay = due[member] - clock.now
            worker = self.workers[member]
            clock.after(delay, worker.process.call, worker.receive, message)

    def kill(self, member: Member, *, is_hung: bool = False) -> None:
        """Kill a worker, which hangs, or which the leader fences."""
        if member in self._early:
            self._unwanted[member] = self._sees_hardware
        else:
            self._kill(member, by_hardware=self._sees_hardware)

    def _kill(self, member: Member, *, by_hardware: bool) -> None:
        if by_hardware:
            self.world.kill(self.workers[member], returns=("at once",))
            return
        if member != self._hangs:
            self.world.oracle.fenced(self.workers[member])
        self.world.kill(self.workers[member])

    def kill_all(self) -> None:
        """No worker survives the life."""
        for worker in self.workers.values():
            self.world.end_process(worker)
        self.workers.clear()
        self._early.clear()
        self._unwanted.clear()

    def see_hardware(self, seen: events.HardwareSeen) -> None:
        """The probes of the node's hardware read something."""
        self._call(self._see_hardware, seen)

    def _see_hardware(self, seen: events.HardwareSeen) -> None:
        self._sees_hardware = True
        self.deliver(seen)
        self._sees_hardware = False

    def report_hang(self, worker: SimWorker, signal: Signal) -> None:
        """The agent takes the worker for one that hangs."""
        self._call(self._report_hang, worker, signal)

    def _report_hang(self, worker: SimWorker, signal: Signal) -> None:
        if worker.member in self.workers:
            self._hangs = worker.member
            self.deliver(events.WorkerHangs(signal))
            self._hangs = None

    def wrote(self, worker: SimWorker) -> None:
        """The worker has written into its pipe."""
        self.world.clock.after(0.0, self.process.call, self._call, self._read, worker)

    def _read(self, worker: SimWorker) -> None:
        while worker.link.pipe and worker.member in self.workers:
            message = worker.link.pipe.popleft()
            self.deliver(events.WorkerWrote(worker.member, message))

    def fire_fault(self, worker: SimWorker, heal_at_step: int | None) -> None:
        """Fire an injected fault in a worker, which is about to fail.

        With `heal_at_step` 0, or without a fault of the kind, it fails by itself.
        """
        member = worker.member
        may_fire = self._may_fire.get(member, ())
        faults = [each for each in self.world.faults if each.id in may_fire]
        heals = (fault.id for fault in faults if fault.heal_at_step == heal_at_step != 0)
        if (fault := next(heals, None)) is not None:
            self.world.oracle.lost(member, heal_at_step)
            step, now = worker.step, self._clocks.now()
            worker.link.pipe.append(FaultFired(fault, member, step, "vote", now))

    def ended(self, worker: SimWorker) -> None:
        """The agent notices that a worker is gone."""
        self._call(self._ended, worker)

    def _ended(self, worker: SimWorker) -> None:
        member = worker.member
        if member not in self.workers:
            return
        self._read(worker)
        if self.workers.pop(member, None) is not None:
            self._watch.ended(member)
            status, raised = self.world.exits.get(member, (-9, ""))
            exited = ProcessExited(member.device, member.incarnation, status, "", raised)
            self.deliver(events.WorkerEnded(member, exited, self._clocks.now()))

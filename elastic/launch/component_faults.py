"""Fault injection into the runtime itself: the leader, an agent, etcd, the network or the job.

The launcher injects these faults, because the components cannot inject them into themselves. It
reads the last finished step from the run's files, announces the fault in the store, and then fires
it. If there is no target process, because there is no leader or a killed process is restarting, the
launcher announces nothing and tries again later.

A stopped process continues after `args.seconds`, and a killed etcd restarts after the same time. A
killed agent stays down until the step at which its node heals. A partitioned node stays cut off
until that step, or for `args.seconds`.

To kill the whole job, the launcher kills itself, and the kernel kills all its processes with it.
The journal must record the fault first, or the fault would fire again when the job resumes.
"""

from __future__ import annotations

import asyncio
import math
import os
import signal
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass

from everstep.elastic.faults.network import Network, PrivateNetwork
from everstep.elastic.faults.schema import (
    Component,
    ComponentTarget,
    Fault,
    FaultInjection,
    NodeTarget,
)
from everstep.elastic.launch.process_keeper import ProcessKeeper
from everstep.elastic.linux.threads import in_thread
from everstep.elastic.protocol.keys import agent_key, encode, key_of, leader_key
from everstep.elastic.protocol.messages import AgentRecord, ComponentFault
from everstep.elastic.run_files.tail import RunTail
from everstep.elastic.store.job_clock import JobClock
from everstep.elastic.store.messages import read_message
from everstep.elastic.store.port import Store
from everstep.elastic.store.private_etcd import PrivateEtcd

POLL_SECONDS = 0.1
DOWN_SECONDS = 2.0
"""The time for which etcd or a stopped process stays down, unless args.seconds is given."""


@dataclass(frozen=True, slots=True)
class _Healing:
    """A scheduled end of an injected fault.

    `heal` is called once step `at_step` is finished, or once the job's clock reaches `at`.
    """

    fault: int
    heal: Callable[[], None]
    at_step: float = math.inf
    at: float = math.inf


def launcher_faults(faults: Iterable[Fault]) -> tuple[Fault, ...]:
    """Return the faults that target a controller, an agent, etcd, the network or the whole job.

    The launcher process injects these faults, and the workers inject all others.
    """
    return tuple(
        fault
        for fault in faults
        if (isinstance(fault.target, ComponentTarget) and not fault.targets_storage)
        or fault.kind is FaultInjection.PARTITION
    )


async def follow(tail: RunTail, injector: ComponentFaults) -> None:
    """Follow the run's files, and fire each fault when it is due, until canceled."""
    while True:
        await in_thread(tail.deliver_if_changed)
        await injector.poll(tail.reached, tail.fired)
        await asyncio.sleep(POLL_SECONDS)


class ComponentFaults:
    """The injector of faults into a run's processes, etcd and network.

    `processes` are keyed by name. `etcd` is None if the run uses an external etcd.
    """

    def __init__(
        self,
        faults: tuple[Fault, ...],
        job: str,
        store: Store,
        processes: Mapping[str, ProcessKeeper],
        etcd: PrivateEtcd | None,
        network: Network,
        clock: JobClock,
    ) -> None:
        self._due = list(launcher_faults(faults))
        self._kills_job: set[int] = set()
        self._job = job
        self._store = store
        self._processes = processes
        self._etcd = etcd
        self._network = network
        self._clock = clock
        self._began = self._clock.now()
        self._healings: list[_Healing] = []
        self._held: dict[int, ProcessKeeper] = {}

    def add(self, fault: Fault) -> None:
        """Schedule another fault, if it is one that the launcher injects."""
        self._due += launcher_faults([fault])

    async def poll(self, reached: int, journaled: Collection[int] = ()) -> None:
        """Fire the faults that are due, and heal the faults that are over.

        `reached` is the last finished step. `journaled` are the faults recorded in the journal.
        """
        if self._kills_job.intersection(journaled):
            os.kill(os.getpid(), signal.SIGKILL)
        for fault in list(self._due):
            in_step = fault.at_step is not None and reached >= fault.at_step - 1
            elapsed = self._clock.now() - self._began
            in_time = fault.at_seconds is not None and elapsed >= fault.at_seconds
            if (in_step or in_time) and await self._inject(fault, reached + 1):
                self._due.remove(fault)
        for healing in list(self._healings):
            if reached >= healing.at_step or self._clock.now() >= healing.at:
                self._healings.remove(healing)
                healing.heal()

    def heal(self, fault: int) -> None:
        """Heal this fault now."""
        if (agent := self._held.pop(fault, None)) is not None:
            agent.allow_restart()
        for healing in [pending for pending in self._healings if pending.fault == fault]:
            self._healings.remove(healing)
            healing.heal()

    def heal_all(self) -> None:
        """Heal all remaining faults, so that every process learns that the job is over."""
        for healing in self._healings:
            healing.heal()
        self._healings.clear()

    async def _inject(self, fault: Fault, step: int) -> bool:
        """Fire a fault in `step`. Returns False if its target process is not running."""
        match fault.target:
            case ComponentTarget(Component.STORE):
                await self._announce(fault, str(fault.target), None, step)
                await self._inject_store(fault)
            case ComponentTarget(Component.JOB):
                await self._announce(fault, str(fault.target), None, step)
                self._kills_job.add(fault.id)
            case ComponentTarget(component, node):
                process = await self._find_process(component, node)
                if process is None or not process.is_up:
                    return False
                await self._announce(fault, str(fault.target), node, step)
                if component is Component.AGENT:
                    self._hold_restart(fault, process)
                self._inject_process(fault, process)
            case NodeTarget(node):
                await self._announce(fault, f"network of node{node}", node, step)
                self._cut_off(fault, node)
            case _:
                raise AssertionError(f"Fault {fault.id} must be injected by a worker.")
        return True

    async def _announce(self, fault: Fault, name: str, node: int | None, step: int) -> None:
        life = None
        if node is not None:
            key = agent_key(self._job, node)
            record = await read_message(self._store, self._job, key, AgentRecord)
            life = record.life if record else None
        announcement = ComponentFault(fault.id, name, node, step, self._clock.now(), life)
        await self._store.put(key_of(self._job, announcement), encode(announcement))

    async def _find_process(self, component: Component, node: int | None) -> ProcessKeeper | None:
        """Return the process of `node`'s agent or of the leader, or None without a leader."""
        if component is Component.AGENT:
            return self._processes[f"agent{node}"]
        leader = await self._store.get(leader_key(self._job))
        return None if leader is None else self._processes.get(leader.decode())

    async def _inject_store(self, fault: Fault) -> None:
        assert self._etcd is not None, "refused before the run"
        kills = fault.kind is FaultInjection.SIGKILL
        if kills:
            self._etcd.kill()
        else:
            self._etcd.send(signal.SIGSTOP)
        # Blocking is fine, because no other fault can be announced while etcd is down.
        await asyncio.sleep(fault.argument("seconds") or DOWN_SECONDS)
        if kills:
            await self._etcd.start()
        else:
            self._etcd.send(signal.SIGCONT)

    def _hold_restart(self, fault: Fault, agent: ProcessKeeper) -> None:
        """Keep an agent that an injected fault has killed from restarting until the fault ends."""
        if fault.kind is FaultInjection.SIGKILL and fault.heal_at_step != 0:
            agent.hold_restart()
            self._held[fault.id] = agent
        if fault.heal_at_step:
            self._healings.append(_Healing(fault.id, agent.allow_restart, fault.heal_at_step))

    def _inject_process(self, fault: Fault, process: ProcessKeeper) -> None:
        if fault.kind is FaultInjection.SIGKILL:
            process.send(signal.SIGKILL)
            return
        process.send(signal.SIGSTOP)
        at = self._clock.now() + (fault.argument("seconds") or DOWN_SECONDS)
        self._healings.append(_Healing(fault.id, lambda: process.send(signal.SIGCONT), at=at))

    def _cut_off(self, fault: Fault, node: int) -> None:
        network = self._network
        assert isinstance(network, PrivateNetwork), "a run with such a fault has its own network"
        network.cut(node)
        seconds = fault.argument("seconds")
        at_step = math.inf if fault.heal_at_step is None else fault.heal_at_step
        at = math.inf if seconds is None else self._clock.now() + seconds
        self._healings.append(_Healing(fault.id, lambda: network.join(node), at_step, at))

"""Injected faults that strike the runtime itself: leader, agent, store, a node's network, the job.

The launcher injects them, as none of these may strike itself: it reads from the run's files which
step is committed, announces the fault in the store, and then strikes. While there is no process to
strike, because no controller leads or a killed process is being restarted, it announces nothing and
tries again.

A stopped process goes on after a while (`args.seconds`), and a killed store comes back after as
long; a killed agent stays down until the step at which its node heals, and a node stays cut off
until such a step or for such a while.

The whole job is killed with the launcher, as the kernel kills all its processes with it. Before
that the journal must have the fault, or it would strike again when the job goes on.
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
from everstep.elastic.protocol.keys import agent_key, decode, encode, key_of, leader_key
from everstep.elastic.protocol.messages import AgentRecord, ComponentFault
from everstep.elastic.run_files.tail import RunTail
from everstep.elastic.store.job_clock import JobClock
from everstep.elastic.store.port import Store
from everstep.elastic.store.private_etcd import PrivateEtcd

POLL_SECONDS = 0.1
DOWN_SECONDS = 2.0
"""How long a struck store or a stopped process is out, unless args.seconds is given."""


@dataclass(frozen=True, slots=True)
class _Healing:
    """What heals a fault, once a step is committed or a time of the job has come."""

    fault: int
    heal: Callable[[], None]
    at_step: float = math.inf
    at: float = math.inf


def launcher_faults(faults: Iterable[Fault]) -> tuple[Fault, ...]:
    """Those that the launcher injects."""
    return tuple(
        fault
        for fault in faults
        if (isinstance(fault.target, ComponentTarget) and not fault.strikes_writer)
        or fault.kind is FaultInjection.PARTITION
    )


async def follow(tail: RunTail, strikes: ComponentFaults) -> None:
    """Strike as the files of the run say that it goes on, until cancelled."""
    while True:
        tail.deliver()
        await strikes.poll(tail.committed, tail.struck)
        await asyncio.sleep(POLL_SECONDS)


class ComponentFaults:
    """Injects the faults of one run into its `processes`, given by name, its store (`etcd`, None if
    it is not the run's own), and its network."""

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
        """One more fault, if it is the launcher's."""
        self._due += launcher_faults([fault])

    async def poll(self, committed: int, journaled: Collection[int] = ()) -> None:
        """Strike what is due, and heal what is over, now that step `committed` is the last one, and
        the journal has the faults `journaled`."""
        if self._kills_job.intersection(journaled):
            os.kill(os.getpid(), signal.SIGKILL)
        for fault in list(self._due):
            in_step = fault.at_step is not None and committed >= fault.at_step - 1
            elapsed = self._clock.now() - self._began
            in_time = fault.at_seconds is not None and elapsed >= fault.at_seconds
            if (in_step or in_time) and await self._strike(fault, committed + 1):
                self._due.remove(fault)
        for healing in list(self._healings):
            if committed >= healing.at_step or self._clock.now() >= healing.at:
                self._healings.remove(healing)
                healing.heal()

    def heal(self, fault: int) -> None:
        """Heal this fault now."""
        if (agent := self._held.pop(fault, None)) is not None:
            agent.allow_restart()
        for healing in [each for each in self._healings if each.fault == fault]:
            self._healings.remove(healing)
            healing.heal()

    def heal_all(self) -> None:
        """Heal the rest: the job is over, and all processes must receive that message."""
        for healing in self._healings:
            healing.heal()
        self._healings.clear()

    async def _strike(self, fault: Fault, step: int) -> bool:
        """Strike in `step`; returns whether there was a process to strike."""
        match fault.target:
            case ComponentTarget(Component.STORE):
                await self._announce(fault, str(fault.target), None, step)
                await self._strike_store(fault)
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
                self._strike_process(fault, process)
            case NodeTarget(node):
                await self._announce(fault, f"network of node{node}", node, step)
                self._cut_off(fault, node)
            case _:
                raise AssertionError(f"fault {fault.id} is the workers' own")
        return True

    async def _announce(self, fault: Fault, name: str, node: int | None, step: int) -> None:
        life = None
        if node is not None and (found := await self._store.get(agent_key(self._job, node))):
            record = decode(self._job, agent_key(self._job, node), found)
            assert isinstance(record, AgentRecord), record
            life = record.life
        announcement = ComponentFault(fault.id, name, node, step, self._clock.now(), life)
        await self._store.put(key_of(self._job, announcement), encode(announcement))

    async def _find_process(self, component: Component, node: int | None) -> ProcessKeeper | None:
        """The agent of `node`, or the leading controller; None if none leads."""
        if component is Component.AGENT:
            return self._processes[f"agent{node}"]
        leader = await self._store.get(leader_key(self._job))
        return None if leader is None else self._processes.get(leader.decode())

    async def _strike_store(self, fault: Fault) -> None:
        assert self._etcd is not None, "refused before the run"
        kills = fault.kind is FaultInjection.SIGKILL
        if kills:
            self._etcd.kill()
        else:
            self._etcd.send(signal.SIGSTOP)
        # No other fault could be announced meanwhile.
        await asyncio.sleep(fault.argument("seconds") or DOWN_SECONDS)
        if kills:
            await self._etcd.start()
        else:
            self._etcd.send(signal.SIGCONT)

    def _hold_restart(self, fault: Fault, agent: ProcessKeeper) -> None:
        """Restart a killed agent when its node heals, and not before."""
        if fault.kind is FaultInjection.SIGKILL and fault.heal_at_step != 0:
            agent.hold_restart()
            self._held[fault.id] = agent
        if fault.heal_at_step:
            self._healings.append(_Healing(fault.id, agent.allow_restart, fault.heal_at_step))

    def _strike_process(self, fault: Fault, process: ProcessKeeper) -> None:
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

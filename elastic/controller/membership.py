"""Which worker processes are ready, and which have failed for good.

Pure. An identity is never reused: a member that failed stays failed, even if a late record of its
node lists it as ready.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from types import MappingProxyType

from everstep.elastic.checkpoint.node_local import LocalCheckpoint
from everstep.elastic.protocol.messages import AgentRecord
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.groups import Coordinate


class Membership:
    """The members by device. `homes` are the devices that the grid's places prefer; the other
    devices are spares. `changes` counts how often a worker became ready or was lost, or its node
    began to drain or was asked to; `idle` are the ready workers that were not active at the last
    `set_active`.

    A node whose agent drains is released once none of its workers is needed. Its agent is dismissed
    and its workers are gone then, and later records of that life of the agent are ignored.
    """

    def __init__(self, devices: Iterable[DeviceId], homes: Mapping[Coordinate, DeviceId]) -> None:
        self.changes = 0
        self.idle: set[Member] = set()
        self._devices = frozenset(devices)
        self._ready: dict[DeviceId, Member] = {}
        self._gone: set[Member] = set()
        self._agents: dict[int, AgentRecord] = {}
        self._draining: dict[int, AgentRecord] = {}
        self._dismissed: set[tuple[int, int]] = set()
        self._asked: dict[int, str] = {}
        self.expect(homes, len({device.node for device in self._devices}))

    def expect(self, homes: Mapping[Coordinate, DeviceId], nodes: int) -> None:
        """At its present size the job prefers these devices, and has so many nodes."""
        self.homes, self._nodes = homes, nodes
        self._preferred = frozenset(homes.values())
        self._missing = set(self._preferred).difference(self._ready)

    def add_record(self, record: AgentRecord) -> set[Member]:
        """Add an agent's record of its node; returns the workers of an earlier life of it."""
        known = self._agents.get(record.node)
        ended: set[Member] = set()
        if (record.node, record.life) in self._dismissed:
            return ended
        if known is not None and record.life < known.life:
            return ended
        if known is not None and record.life > known.life:
            ended = self.remove_node(record.node)
        before = known.degraded if known is not None else ()
        self.changes += record.degraded != before
        self._agents[record.node] = record
        if record.draining:
            self.changes += record.node not in self._draining
            self._draining[record.node] = record
        for member in record.ready:
            is_new = member not in self._gone and self._ready.get(member.device) != member
            if is_new and member.device in self._devices:
                self.idle.discard(self._ready.get(member.device, member))
                self._ready[member.device] = member
                self.idle.add(member)
                self._missing.discard(member.device)
                self.changes += 1
        return ended

    def remove(self, member: Member) -> None:
        """The member failed, and its process is dead."""
        self._gone.add(member)
        if self._ready.get(member.device) == member:
            del self._ready[member.device]
            self.idle.discard(member)
            if member.device in self._preferred:
                self._missing.add(member.device)
            self.changes += 1

    def set_active(self, members: Set[Member]) -> None:
        """Only these members are active; the other ready workers are idle."""
        self.idle = self.alive() - members

    def remove_node(self, node: int) -> set[Member]:
        """The node's agent and its workers are gone; returns the workers that were ready."""
        self._agents.pop(node, None)
        self._draining.pop(node, None)
        lost = {member for device, member in self._ready.items() if device.node == node}
        for member in lost:
            self.remove(member)
        return lost

    def life(self, node: int) -> int | None:
        """The life number of the node's present agent; None: it has none."""
        record = self._agents.get(node)
        return record.life if record is not None else None

    def dismiss(self, node: int, life: int) -> None:
        """The agent of `node` may leave in its life `life`, or has left."""
        self._dismissed.add((node, life))
        agent = self._agents.get(node)
        if agent is not None and agent.life == life:
            self.remove_node(node)

    @property
    def draining(self) -> tuple[AgentRecord, ...]:
        """The agents that drain and may not leave yet."""
        return tuple(self._draining.values())

    def leaving(self) -> frozenset[DeviceId]:
        """The devices of the agents that drain."""
        return frozenset(device for agent in self.draining for device in agent.devices)

    def ask_to_leave(self, node: int, reason: str) -> bool:
        """Others are to take over the node's work, for this `reason`; without one, it may work
        again. Returns whether that is news."""
        if self._asked.get(node, "") == reason:
            return False
        self._asked[node] = reason
        self.changes += 1
        return True

    def asked_to_leave(self) -> frozenset[DeviceId]:
        """The devices of nodes that are to leave if the job can do without them."""
        if not any(self._asked.values()):
            return frozenset()
        return frozenset(device for device in self._devices if self._asked.get(device.node))

    def degraded(self) -> frozenset[DeviceId]:
        """The devices that are to be used only if there are no others."""
        return frozenset(device for each in self._agents.values() for device in each.degraded)

    @property
    def has_agent(self) -> bool:
        """Whether some node has an agent now."""
        return bool(self._agents)

    @property
    def lacks_agent(self) -> bool:
        """Whether a node of the job's present size has no agent now."""
        return len(self._agents) < self._nodes

    @property
    def may_grow(self) -> bool:
        """Whether other workers may become ready soon: one is being started, or a node has no agent
        now."""
        return self.lacks_agent or any(agent.starting for agent in self._agents.values())

    @property
    def agents(self) -> Mapping[int, AgentRecord]:
        """The newest record of each node that has an agent: a view, which changes with them."""
        return MappingProxyType(self._agents)

    def starting(self) -> set[DeviceId]:
        """The devices without a ready worker on the nodes that may be starting one.

        An agent reports a failure before its next record says whether it replaces the worker.
        """
        return {
            device
            for agent in self._agents.values()
            if not agent.draining and (agent.starting or not self._gone.isdisjoint(agent.ready))
            for device in agent.devices
            if device in self._devices and device not in self._ready
        }

    def is_ready(self, device: DeviceId) -> bool:
        """Whether a worker is ready on the device."""
        return device in self._ready

    def is_gone(self, member: Member) -> bool:
        """Whether the member failed, or was lost with its node."""
        return member in self._gone

    def workers(self) -> Mapping[DeviceId, Member]:
        """The ready worker of each device that has one: a view, which changes with the members."""
        return MappingProxyType(self._ready)

    def alive(self) -> set[Member]:
        """The ready workers."""
        return set(self._ready.values())

    @property
    def complete(self) -> bool:
        """Whether every preferred device has a ready worker and does not drain."""
        return not self._missing and not self._preferred & self.leaving()

    def missing(self) -> list[DeviceId]:
        """The preferred devices without a ready worker, or that drain."""
        return sorted(self._missing | (self._preferred & self.leaving()))

    @property
    def parts(self) -> Mapping[str, tuple[LocalCheckpoint, ...]]:
        """What the nodes' disks have of checkpoints, by the address where that can be read."""
        return {agent.files: agent.parts for agent in self._agents.values() if agent.parts}

    @property
    def rendezvous(self) -> str:
        """host:port of the rendezvous store to use: that of the first node with a ready worker,
        preferably of one that does not drain."""
        staying = self._agents.keys() - self._draining.keys()
        for node in (*sorted(staying), *sorted(self._draining)):
            agent = self._agents[node]
            if not self._ready.keys().isdisjoint(agent.devices):
                return agent.rendezvous
        return ""

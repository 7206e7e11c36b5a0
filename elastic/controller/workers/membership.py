"""The worker processes that are ready, and those that have failed. This module is pure.

A worker's identity is never reused. A failed worker stays failed, even if a late status record from
its agent lists it as ready.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType

from everstep.elastic.protocol.messages import AgentRecord
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.coordinate import Coordinate


class Membership:
    """The job's agents, and the ready worker of each GPU.

    `preferred` has the preferred GPU of each position (replica, pipeline stage, TP rank), and all
    other GPUs are spares. `changes` is a counter that increases whenever a worker becomes ready or
    is lost, or a node begins to drain or is asked to.

    Once the job needs none of a draining node's workers, that node's agent is told to exit. Its
    workers then count as gone, and its later status records are ignored.
    """

    def __init__(
        self, devices: Iterable[DeviceId], preferred: Mapping[Coordinate, DeviceId]
    ) -> None:
        self.changes = 0
        self.silent: set[int] = set()
        """The nodes that were dropped for not answering, although their leases lived."""
        self.devices = frozenset(devices)
        self._ready: dict[DeviceId, Member] = {}
        self._gone: set[Member] = set()
        self._agents: dict[int, AgentRecord] = {}
        self._draining: dict[int, AgentRecord] = {}
        self._dismissed: set[tuple[int, int]] = set()
        self._asked: dict[int, str] = {}
        self.expect(preferred, len({device.node for device in self.devices}))

    def expect(self, preferred: Mapping[Coordinate, DeviceId], nodes: int) -> None:
        """Set the GPU that each rank should run on, and the number of nodes that the job needs."""
        self.preferred = preferred
        self._nodes = nodes
        self._needed = frozenset(preferred.values())
        self._missing = set(self._needed).difference(self._ready)

    def reconsider(self) -> None:
        """Have the running job look for a better plan, because the GPUs' prospects have changed."""
        self.changes += 1

    def add_record(self, record: AgentRecord) -> set[Member]:
        """Record an agent's status. If the agent has restarted, return the workers that died."""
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
        self.silent.discard(record.node)
        if record.draining:
            self.changes += record.node not in self._draining
            self._draining[record.node] = record
        for member in record.ready:
            is_new = member not in self._gone and self._ready.get(member.device) != member
            if is_new and member.device in self.devices:
                self._ready[member.device] = member
                self._missing.discard(member.device)
                self.changes += 1
        return ended

    def remove(self, member: Member) -> None:
        """Remove a worker that failed and whose process is dead."""
        self._gone.add(member)
        if self._ready.get(member.device) == member:
            del self._ready[member.device]
            if member.device in self._needed:
                self._missing.add(member.device)
            self.changes += 1

    def remove_node(self, node: int) -> set[Member]:
        """Remove a node's agent and its workers, and return the workers that were ready."""
        self._agents.pop(node, None)
        self._draining.pop(node, None)
        lost = {member for device, member in self._ready.items() if device.node == node}
        for member in lost:
            self.remove(member)
        return lost

    def life(self, node: int) -> int | None:
        """Return the start count (life) of the node's current agent, or None if it has no agent."""
        record = self._agents.get(node)
        return record.life if record is not None else None

    def dismiss(self, node: int, life: int) -> None:
        """Record that the agent of `node` has exited or was told to exit.

        `life` is the agent's start count on that node, which distinguishes it from later agents.
        """
        self._dismissed.add((node, life))
        agent = self._agents.get(node)
        if agent is not None and agent.life == life:
            self.remove_node(node)

    @property
    def draining(self) -> tuple[AgentRecord, ...]:
        """The agents whose nodes are draining and that have not yet been told to exit."""
        return tuple(self._draining.values())

    def leaving(self) -> frozenset[DeviceId]:
        """Return the GPUs of the draining agents."""
        return frozenset(device for agent in self.draining for device in agent.devices)

    def ask_to_leave(self, node: int, reason: str) -> bool:
        """Record a request to drain `node`, and return whether anything changed.

        An empty `reason` cancels the request.
        """
        if self._asked.get(node, "") == reason:
            return False
        self._asked[node] = reason
        self.changes += 1
        return True

    def asked_to_leave(self) -> frozenset[DeviceId]:
        """Return the GPUs of the nodes that should leave if the job can run without them."""
        if not any(self._asked.values()):
            return frozenset()
        return frozenset(device for device in self.devices if self._asked.get(device.node))

    def degraded(self) -> frozenset[DeviceId]:
        """Return the GPUs that agents report as degraded, which are used only as a last resort."""
        return frozenset(device for agent in self._agents.values() for device in agent.degraded)

    def damaged_nodes(self) -> frozenset[int]:
        """Return the nodes that will have to drain for the repair of a GPU."""
        return frozenset(node for node, agent in self._agents.items() if agent.needs_repair)

    def physical_names(self) -> dict[DeviceId, str]:
        """Return a name for each GPU that stays the same if its node gets another number."""
        names = {device: str(device) for device in self.devices}
        for device in self.devices:
            if agent := self.agents.get(device.node):
                names[device] = dict(agent.gpus).get(device) or f"{agent.host}/{device.index}"
        # Several agents may share a host.
        times = Counter(names.values())
        return {it: name if times[name] == 1 else str(it) for it, name in names.items()}

    def nodes_on(self, hosts: Sequence[str]) -> tuple[int, ...]:
        """Return the nodes that run on these hosts, in the order of the hosts."""
        if not hosts:
            return ()
        nodes = {agent.host: node for node, agent in self._agents.items()}
        return tuple(nodes[host] for host in hosts if host in nodes)

    @property
    def has_agent(self) -> bool:
        """Whether some node has an agent now."""
        return bool(self._agents)

    @property
    def lacks_agent(self) -> bool:
        """Whether the job has fewer agents than its current size needs."""
        return len(self._agents) < self._nodes

    @property
    def may_grow(self) -> bool:
        """Whether the job may soon gain workers: one is starting, or a node has yet to join."""
        return self.lacks_agent or any(agent.starting for agent in self._agents.values())

    @property
    def agents(self) -> Mapping[int, AgentRecord]:
        """A live view of each agent's latest status record, by node."""
        return MappingProxyType(self._agents)

    def starting(self) -> set[DeviceId]:
        """Return the GPUs on which a new worker may be starting.

        They include the GPUs of workers that have just failed, because an agent reports a failure
        before it reports whether it will replace the worker.
        """
        return {
            device
            for agent in self._agents.values()
            if not agent.draining and (agent.starting or not self._gone.isdisjoint(agent.ready))
            for device in agent.devices
            if device in self.devices and device not in self._ready
        }

    def is_ready(self, device: DeviceId) -> bool:
        """Return whether a worker is ready on the device."""
        return device in self._ready

    def is_gone(self, member: Member) -> bool:
        """Return whether the worker failed or was lost with its node."""
        return member in self._gone

    def workers(self) -> Mapping[DeviceId, Member]:
        """Return a live view of the ready worker of each device that has one."""
        return MappingProxyType(self._ready)

    def alive(self) -> set[Member]:
        """Return the ready workers."""
        return set(self._ready.values())

    @property
    def complete(self) -> bool:
        """Whether all of the job's non-spare GPUs have a ready worker and are not draining."""
        return not self._missing and not self._needed & self.leaving()

    def missing(self) -> list[DeviceId]:
        """Return the job's preferred (non-spare) GPUs that have no ready worker or are draining."""
        return sorted(self._missing | (self._needed & self.leaving()))

    @property
    def rendezvous(self) -> str:
        """The host:port of the rendezvous store on the first node with a ready worker.

        Nodes that are not draining are preferred.
        """
        staying = self._agents.keys() - self._draining.keys()
        for node in (*sorted(staying), *sorted(self._draining)):
            agent = self._agents[node]
            if not self._ready.keys().isdisjoint(agent.devices):
                return agent.rendezvous
        return ""

"""The Prometheus metrics of agents: their state, their GPUs, and their connection to the store.

Temperatures, clocks and hardware errors are left to vendor exporters such as DCGM's, which identify
the host by its name. To join DCGM's series with these, use
`label_replace(everstep_device_state, "Hostname", "$1", "instance", "(.+):.+")`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Sequence
from itertools import product

from prometheus_client import Metric

from everstep.elastic.agent.agent import AgentStats
from everstep.elastic.agent.devices import DeviceState
from everstep.elastic.agent.machine import State
from everstep.elastic.metrics.series import counters, gauge, gauge_table, gauges
from everstep.elastic.protocol.keys import leader_key
from everstep.elastic.store.port import Store
from everstep.health.events import FaultKind

ASK_SECONDS = 15.0
"""The time between two checks of whether the store is reachable."""
UNREGISTERED = "unregistered"
"""The state label of an agent that is not registered in the store."""
WORKING = (DeviceState.READY, DeviceState.DEGRADED)


class StoreProbe:
    """A probe that measures how long the store takes to answer."""

    def __init__(self, store: Store, job: str) -> None:
        self._store = store
        self._key = leader_key(job)
        self._asked_at: float | None = None
        self._took = 0.0

    async def run(self) -> None:
        """Probe the store periodically until canceled."""
        while True:
            self._asked_at = time.monotonic()
            await self._store.get(self._key)
            self._took = time.monotonic() - self._asked_at
            self._asked_at = None
            await asyncio.sleep(ASK_SECONDS)

    @property
    def waits(self) -> float:
        """The seconds that the pending request has waited, or 0 if none is pending."""
        asked_at = self._asked_at
        return time.monotonic() - asked_at if asked_at is not None else 0.0

    def collect(self) -> Metric:
        """Return the store's round-trip metric. Any thread may call this method."""
        text = (
            "Seconds that the store took to answer the latest probe request, or that the pending "
            "request has waited, if that is longer."
        )
        return gauge("store_round_trip_seconds", text, max(self._took, self.waits))


def agent_families(agents: Sequence[AgentStats]) -> Iterator[Metric]:
    """Yield the metrics of the agents in one process, which usually has a single agent."""
    text = "State of the node's agent. The value is 1 for the current state and 0 for all others."
    states: dict[tuple[str, ...], float] = {
        (str(agent.node), state): float(state == (agent.state or UNREGISTERED))
        for agent, state in product(agents, (*State, UNREGISTERED))
    }
    yield gauge_table("agent_state", text, ("node", "state"), states)
    text = "Number of worker processes on the node that are ready."
    ready = {str(it.node): sum(found in WORKING for found in it.devices.values()) for it in agents}
    yield gauges("workers", text, "node", ready)
    text = (
        "Seconds for which the node's agent would stay registered if it lost contact with the "
        "store now."
    )
    leases = {str(agent.node): max(0.0, agent.lease_seconds) for agent in agents}
    yield gauges("lease_remaining_seconds", text, "node", leases)
    text = "State of the GPU. The value is 1 for the current state and 0 for all others."
    states = {
        (str(device), possible): float(possible == found)
        for agent in agents
        for (device, found), possible in product(agent.devices.items(), DeviceState)
    }
    yield gauge_table("device_state", text, ("device", "state"), states)
    yield counters(
        "device_failures",
        "Number of failures of the GPU, by kind.",
        ("device", "kind"),
        (
            ((str(device), kind), agent.failures.get((device, kind), 0))
            for agent in agents
            for device, kind in product(agent.devices, FaultKind)
        ),
    )
    yield counters(
        "refused_messages",
        "Number of clients that the node's ports rejected because they do not belong to this job.",
        ("node",),
        (((str(agent.node),), agent.refused) for agent in agents),
    )

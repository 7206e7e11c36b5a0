"""The series of agents: their state, their devices, and how they reach the store.

Temperatures, clocks and errors of the hardware are left to the exporters of its makers, such as
DCGM's, which know the host by its name.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Sequence
from itertools import product

from prometheus_client import Metric
from prometheus_client.core import GaugeMetricFamily

from everstep.elastic.agent.agent import AgentStats
from everstep.elastic.agent.machine import DeviceState, State
from everstep.elastic.metrics.series import PREFIX, counters, gauge
from everstep.elastic.protocol.keys import leader_key
from everstep.elastic.store.port import Store
from everstep.health.events import FaultKind

ASK_SECONDS = 15.0
"""Time between two questions to the store."""
UNREGISTERED = "unregistered"
"""The state of an agent that has no record in the store."""
WORKING = (DeviceState.READY, DeviceState.DEGRADED)


class StoreProbe:
    """Measures how long the store takes to answer."""

    def __init__(self, store: Store, job: str) -> None:
        self._store = store
        self._key = leader_key(job)
        self._asked_at: float | None = None
        self._took = 0.0

    async def run(self) -> None:
        """Ask again and again, until cancelled."""
        while True:
            self._asked_at = time.monotonic()
            await self._store.get(self._key)
            self._took, self._asked_at = time.monotonic() - self._asked_at, None
            await asyncio.sleep(ASK_SECONDS)

    @property
    def waits(self) -> float:
        """Seconds since the question that is open; 0 if none is."""
        asked_at = self._asked_at
        return time.monotonic() - asked_at if asked_at is not None else 0.0

    def collect(self) -> Metric:
        """Its series; any thread may ask."""
        text = "Seconds that the store took for its last answer, or has taken for the next one."
        return gauge("store_round_trip_seconds", text, max(self._took, self.waits))


def agent_families(agents: Sequence[AgentStats]) -> Iterator[Metric]:
    """The series of the agents of a process, which mostly has one."""
    state = GaugeMetricFamily(
        f"{PREFIX}agent_state", "What the agent does: 1.", labels=("node", "state")
    )
    workers = GaugeMetricFamily(f"{PREFIX}workers", "Workers that are ready.", labels=("node",))
    lease = GaugeMetricFamily(
        f"{PREFIX}lease_remaining_seconds",
        "Seconds for which the agent surely stays registered, if it reached the store no more.",
        labels=("node",),
    )
    devices = GaugeMetricFamily(
        f"{PREFIX}device_state", "What the device does: 1.", labels=("device", "state")
    )
    for agent in agents:
        present = agent.state or UNREGISTERED
        for each in (*State, UNREGISTERED):
            state.add_metric((str(agent.node), each), float(each == present))
        ready = sum(each in WORKING for each in agent.devices.values())
        workers.add_metric((str(agent.node),), ready)
        lease.add_metric((str(agent.node),), max(0.0, agent.lease_seconds))
        for (device, found), each in product(agent.devices.items(), DeviceState):
            devices.add_metric((str(device), each), float(each == found))
    yield from (state, workers, lease, devices)
    yield counters(
        "device_failures",
        "Failures of the device.",
        ("device", "kind"),
        (
            ((str(device), kind), agent.failures.get((device, kind), 0))
            for agent in agents
            for device, kind in product(agent.devices, FaultKind)
        ),
    )
    yield counters(
        "refused_messages",
        "Clients refused at the node's ports: of another job, or no part of one.",
        ("node",),
        (((str(agent.node),), agent.refused) for agent in agents),
    )

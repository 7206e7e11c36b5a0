"""A page fault that waits for storage does not make its node look short of memory."""

import pytest

from everstep.elastic.agent import events
from everstep.elastic.agent.machine import AgentMachine
from everstep.elastic.config.device_rules import load_rules
from everstep.elastic.config.health import HealthConfig
from everstep.elastic.protocol.messages import StorageChecked
from everstep.health.events import DeviceId
from everstep.health.signals import Reading


@pytest.mark.parametrize("awaited", ["", "a page of a mapped file"])
def test_memory_pressure_degrades_a_node_only_while_its_storage_answers(awaited):
    agent = AgentMachine(0, 1, (DeviceId(0, 0),), "", (), HealthConfig(), rules=load_rules())
    agent.handle(events.Recorded(()))
    agent.handle(events.StorageNews(StorageChecked(0, awaited)))
    for now in range(0, 120, 5):
        agent.handle(events.HardwareSeen((Reading("memory_pressure", None, 90.0),), now))
    assert bool(agent.record.degraded) == (not awaited)

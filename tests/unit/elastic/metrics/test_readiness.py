"""When /readyz succeeds, which decides what a disruption budget lets Kubernetes evict."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from everstep.elastic.agent.agent import AgentStats
from everstep.elastic.agent.devices import DeviceState, Outage
from everstep.elastic.agent.machine import State
from everstep.elastic.metrics.page import ProcessPage
from everstep.health.events import DeviceId


def stats(*states, state=State.SERVING):
    devices = {DeviceId(0, index): DeviceState(it) for index, it in enumerate(states)}
    return AgentStats(0, state, devices, {}, 15.0)


class AgentPage:
    def __init__(self):
        self.agent, self.store, self.is_over = Mock(), Mock(waits=0.0), False
        self._page = ProcessPage(float, lambda: self.is_over, agents=[self.agent], store=self.store)

    def is_ready(self, now):
        self.agent.stats.return_value = now
        return self._page.unready() is None


@pytest.mark.parametrize(
    ("now", "is_ready"),
    [
        (stats("empty", "empty", state=None), False),
        (stats("empty", "empty", state=State.WAITING), False),
        (stats("starting", "starting"), False),
        (stats("ready", "starting"), False),
        (stats("ready", "ready"), True),
        (stats("degraded", "failed"), True),
    ],
)
def test_a_new_agent_is_ready_once_its_workers_are(now, is_ready):
    assert AgentPage().is_ready(now) == is_ready


def test_an_agent_stays_ready_through_a_recovery_and_an_outage_of_etcd():
    page = AgentPage()
    assert page.is_ready(stats("ready"))
    assert page.is_ready(stats("starting"))
    page.store.waits = 600.0
    assert page.is_ready(stats("ready"))
    assert page.is_ready(stats("empty", state=None))


def test_an_agent_is_not_ready_without_usable_gpus_or_after_the_job():
    page = AgentPage()
    assert page.is_ready(stats("ready"))
    assert not page.is_ready(replace(stats("failed"), outage=Outage.HARDWARE))
    page.is_over = True
    assert not page.is_ready(stats("ready"))


def test_a_controller_is_not_ready_without_etcd():
    page = ProcessPage(float, bool, Mock(problem=None), store=Mock(waits=600.0))
    assert page.unready() == "The store has not answered for 600 s."

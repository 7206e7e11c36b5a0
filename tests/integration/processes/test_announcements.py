"""The leader's log lines and Events, when their destinations are blocked or refuse them."""

import threading

import pytest

from everstep.elastic.launch.announcements import WAITING_EVENTS, announced
from everstep.elastic.launch.kube_pods import AgentPods
from everstep.elastic.protocol.journal.job import FinishEntry
from everstep.elastic.protocol.journal.requests import DrainedEntry
from everstep.health.node_signals import Unreachable
from everstep.health.pod_signals import Owner, Pod, PodMetadata
from everstep.health.probes import kubernetes

PODS = AgentPods("prod", "app=x")


@pytest.fixture(autouse=True)
def _one_pod(monkeypatch):
    pod = Pod(PodMetadata(owners=[Owner("apps/v1", "StatefulSet", "run1-agent", "1")]))
    monkeypatch.setattr(kubernetes, "list_pods", lambda *_: [pod])


def describe(entry):
    return f"node{entry.node}"


def test_leader_waits_for_neither_output_nor_api_server(monkeypatch):
    is_free, lines, events = threading.Event(), [], []

    def write(line):
        assert is_free.wait(60)
        lines.append(line)

    def create(*_, message, **__):
        assert is_free.wait(60)
        events.append(message)

    monkeypatch.setattr(kubernetes, "create_event", create)
    with announced(describe, write, "leader", PODS) as listen:
        for node in range(1000):
            listen(DrainedEntry(node=node, life=1))
        is_free.set()
    assert lines == [f"node{node}" for node in range(1000)]
    assert len(events) <= WAITING_EVENTS + 1
    assert events[-1] == "node999"


def deny(*_, **__):
    raise Unreachable("denied")


def test_an_uninstalled_job_does_not_complain_about_its_last_event(monkeypatch):
    monkeypatch.setattr(kubernetes, "create_event", deny)
    lines = []
    with announced(lambda entry: entry.outcome, lines.append, "leader", PODS) as listen:
        listen(FinishEntry(outcome="saved", reason="SIGTERM"))
    assert lines == ["saved"]


def test_denied_events_are_reported_once(monkeypatch):
    monkeypatch.setattr(kubernetes, "create_event", deny)
    lines = []
    with announced(describe, lines.append, "leader", PODS) as listen:
        for node in range(2):
            listen(DrainedEntry(node=node, life=1))
    complaint = "Cannot create Kubernetes Events: denied. Training continues."
    assert sorted(lines) == [complaint, "node0", "node1"]

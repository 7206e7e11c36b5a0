"""What controllers do about the pods of a dead node, and what they leave to the user."""

import asyncio
import json

import pytest

from everstep.elastic.config.kubernetes import KubernetesConfig
from everstep.elastic.launch import kube_nodes
from everstep.elastic.launch.kube_etcd import EtcdPods
from everstep.elastic.launch.kube_pods import AgentPods
from everstep.elastic.protocol.keys import encode, key_of, leader_key
from everstep.elastic.protocol.messages import AgentRecord
from everstep.elastic.run_files.cluster_warnings import FILE, FRESH_SECONDS, read_warnings
from everstep.elastic.store.memory import MemoryStore
from everstep.health import lost_pods
from everstep.health.lost_pods import FENCE_SECONDS, LostPods
from everstep.health.node_signals import Unreachable
from everstep.health.pod_signals import PodMetadata
from everstep.health.probes import kubernetes
from everstep.trainer.views.status import StatusReader
from everstep.trainer.views.status_rows import status_rows
from tests.support.kube_pods import pod

AGENTS = AgentPods("prod", "run1-agent")
LOST = "unreachable evicted"
INSTALLED_AT = "2030-01-01T12:00:00Z"


class ApiServer:
    """Has the StatefulSets of the install `second`. A selector is the beginning of pods' names."""

    def __init__(self):
        self.pods, self.forced, self.events = [], [], []
        self.denies = False

    def list_pods(self, _namespace, selector):
        return [each for each in self.pods if each.metadata.name.startswith(selector)]

    def read_statefulset(self, _namespace, name):
        return PodMetadata(name, uid="second", creation_timestamp=INSTALLED_AT)

    def delete_pod(self, _namespace, name, uid, *, by_force):
        if self.denies:
            raise Unreachable("the API server denied access")
        assert by_force
        self.forced.append(name)
        self.pods = [each for each in self.pods if each.metadata.uid != uid]
        return True

    def create_event(self, _namespace, about, *, reason, message, **_):
        self.events.append((about.name, reason, message))


@pytest.fixture
def api(monkeypatch):
    found = ApiServer()
    for name in ("list_pods", "read_statefulset", "delete_pod", "create_event"):
        monkeypatch.setattr(kubernetes, name, getattr(found, name))
    return found


def agent(node, host):
    return AgentRecord(node, 1, (), (), "host:1", kube_node=host)


def check_twice(*agents):
    lost = LostPods()
    assert AGENTS.check(agents, lost, 0.0).nodes
    return AGENTS.check(agents, lost, FENCE_SECONDS)


@pytest.mark.parametrize(("host", "forced"), [("gpu-7", []), ("", []), ("gpu-8", ["run1-agent-1"])])
def test_a_pod_is_not_deleted_while_its_agent_has_a_lease(api, host, forced):
    api.pods = [pod("run1-agent-1", LOST, node="gpu-7")]
    check_twice(agent(1, host))
    assert api.forced == forced


@pytest.mark.parametrize(("unreachable", "forced"), [("gpu-7", ["run1-agent-1"]), ("gpu-8", [])])
def test_a_watch_of_the_nodes_shows_that_an_unready_pod_is_lost(api, unreachable, forced):
    api.pods = [pod("run1-agent-1", "unready", node="gpu-7")]
    lost = LostPods(60.0)
    for now in 0.0, 60.0:
        AGENTS.check((), lost, now, {unreachable})
    assert api.forced == forced


def test_a_controller_that_may_not_delete_a_pod_gives_the_command(api):
    api.pods, api.denies = [pod("run1-agent-1", LOST)], True
    assert "`kubectl -n prod delete pod run1-agent-1 --force`" in check_twice().troubles[1]


def test_the_leader_replaces_the_lost_pod_of_a_node_that_was_added_later(api, monkeypatch):
    monkeypatch.setattr(kube_nodes, "FIRST_LOOK_SECONDS", 0.001)
    monkeypatch.setattr(lost_pods, "FENCE_SECONDS", 0.0)
    api.pods = [pod("run1-agent-1", "unreachable")]

    async def lead():
        store, told = MemoryStore(), asyncio.Queue()
        for record in agent(0, "gpu-6"), agent(1, "gpu-7"):
            await store.put(key_of("job", record), encode(record))
        await store.put(leader_key("job"), b"us")
        settings = KubernetesConfig()
        nodes = kube_nodes.KubeNodes(
            store, "job", "us", 1, settings, told.put_nowait, print, AGENTS
        )
        looked = asyncio.Event()
        loop = asyncio.get_running_loop()

        def list_pods(*arguments):
            loop.call_soon_threadsafe(looked.set)
            return api.list_pods(*arguments)

        monkeypatch.setattr(kubernetes, "list_pods", list_pods)
        async with nodes.followed():
            await looked.wait()
            await store.delete(key_of("job", record))
            assert (await told.get()).reason.startswith("Unreachable")
            assert not api.forced
            api.pods = [pod("run1-agent-1", LOST)]
            assert (await told.get()).reason.startswith("Deleted by force")

    asyncio.run(asyncio.wait_for(lead(), 60))
    assert api.forced == ["run1-agent-1"]


def check_etcd(run_dir):
    pods = EtcdPods("run1-etcd", AGENTS, run_dir, "us", print)
    for now in 0.0, FENCE_SECONDS, 2 * FENCE_SECONDS:
        pods.check(now)
    return pods


def test_the_lost_pods_of_an_earlier_install_are_deleted_without_etcd(api, tmp_path):
    api.pods = [
        pod("run1-etcd-0", "unreachable deleted"),
        pod("run1-agent-0", LOST),
        pod("run1-agent-1", "ready deleted", node="saving"),
        pod("run1-agent-2", LOST, created="2030-01-01T13:00:00Z"),
    ]
    check_etcd(tmp_path)
    assert api.forced == ["run1-etcd-0", "run1-agent-0"]
    assert [reason for _, reason, _ in api.events] == ["DeletedByForce"] * 2


@pytest.mark.parametrize(("install", "denies"), [("second", False), ("first", True)])
def test_an_etcd_pod_that_stays_gets_one_event_with_the_command(api, tmp_path, install, denies):
    api.pods, api.denies = [pod("run1-etcd-0", LOST, install=install)], denies
    check_etcd(tmp_path)
    ((name, _, message),) = api.events
    assert name == "run1-etcd-0" and not api.forced
    assert "`kubectl -n prod delete pod run1-etcd-0 --force`" in message
    assert (tmp_path / FILE).read_text() == message


def test_the_status_warns_for_as_long_as_one_node_has_most_of_etcd(api, tmp_path):
    def place(*nodes):
        api.pods = [
            pod(f"run1-etcd-{number}", "ready", node=node, install="second")
            for number, node in enumerate(nodes)
        ]
        assert not check_etcd(tmp_path).may_have_leftovers
        rows = status_rows(StatusReader(tmp_path).read(), 0.0)
        return [text for label, text in rows if label == "warning"]

    start = {"event": "start", "at": 1.0, "job": "run1"}
    (tmp_path / "journal.jsonl").write_text(json.dumps(start) + "\n")
    (warning,) = place("a", "b", "a")
    assert warning.startswith("a has 2 of etcd's 3 members")
    assert "`kubectl -n prod delete pod run1-etcd-2`" in warning
    assert not read_warnings(tmp_path, (tmp_path / FILE).stat().st_mtime + FRESH_SECONDS)
    assert place("a", "b", "a") == [warning]
    assert len(api.events) == 1, "a second controller repeats no Event"
    assert place("a", "b", "c") == place("a", "", "") == []

"""The requests to the controller about a job's Kubernetes nodes, and their senders."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from everstep.elastic.config.kubernetes import KubernetesConfig
from everstep.elastic.controller.base.events import DomainLabels, PodTrouble
from everstep.elastic.launch.broken_hosts import HostWatch
from everstep.elastic.launch.kube_nodes import KubeNodes, drain_requests
from everstep.elastic.launch.kube_pods import AgentPods, Checked
from everstep.elastic.protocol.keys import decode, encode, key_of, leader_key
from everstep.elastic.protocol.messages import AgentRecord, DrainRequested, DrainSource
from everstep.elastic.store.memory import MemoryStore
from everstep.health.node_signals import AllListed, NodeState, Unreachable
from everstep.health.pod_signals import Pod, PodMetadata
from everstep.health.probes import kubernetes

TIMEOUT_SECONDS = 30.0
Tell = Callable[[NodeState | AllListed], None]
GOES = NodeState("gpu-7", "taint x")
OURS = DrainRequested(1, "Kubernetes: taint x on gpu-7", DrainSource.KUBERNETES)
BY_USER = DrainRequested(1, "Kubernetes: upgrade on Monday", DrainSource.USER)


@pytest.mark.parametrize(
    ("states", "asked", "requests"),
    [
        ({}, {}, []),
        ({"gpu-7": GOES}, {}, [OURS]),
        ({"gpu-7": GOES}, {1: OURS}, []),
        ({"gpu-7": GOES}, {1: BY_USER}, []),
        ({"gpu-7": GOES}, {1: DrainRequested(1)}, [OURS]),
        ({}, {1: BY_USER}, []),
        ({"gpu-7": NodeState("gpu-7")}, {1: OURS}, [DrainRequested(1)]),
        ({}, {1: DrainRequested(1, "a person wants it")}, []),
    ],
)
def test_only_own_requests_are_discarded(
    states: dict[str, NodeState], asked: dict[int, DrainRequested], requests: list[DrainRequested]
) -> None:
    kube_nodes = {0: "gpu-6", 1: "gpu-7"}
    assert list(drain_requests(kube_nodes, states, asked)) == requests
    # A new leader does not know all Kubernetes nodes yet.
    early = drain_requests(kube_nodes, states, asked, all_known=False)
    assert list(early) == [each for each in requests if each.reason]


def test_a_new_leader_deletes_a_pod_without_gpus_once_the_api_server_answers(monkeypatch):
    pods = [Pod(PodMetadata(f"run1-agent-{node}", uid=f"uid{node}")) for node in range(2)]
    attempts = []

    def delete_pod(_namespace, name, uid):
        attempts.append((name, uid))
        if len(attempts) == 1:
            raise Unreachable("the API server is unreachable", "")

    monkeypatch.setattr(kubernetes, "list_pods", lambda *_: pods)
    monkeypatch.setattr(kubernetes, "delete_pod", delete_pod)
    monkeypatch.setattr("everstep.elastic.launch.kube_nodes.LOOK_SECONDS", 0.01)

    async def lead():
        store = MemoryStore()
        await HostWatch(store, "job", "gpu-6", float).record(0, "replaced long ago", 30)
        await HostWatch(store, "job", "gpu-7", float).record(1, "uid1", 30)
        await store.put(leader_key("job"), b"us")
        told = asyncio.Queue()
        agents = AgentPods("default", "app=x")
        watcher = KubeNodes(
            store, "job", "us", 2, KubernetesConfig(), told.put_nowait, print, agents
        )
        async with watcher.followed():
            assert await told.get() == PodTrouble(1, "Deleted: it had no usable GPU on gpu-7")

    asyncio.run(asyncio.wait_for(lead(), TIMEOUT_SECONDS))
    assert attempts == [("run1-agent-1", "uid1")] * 2


def test_the_leading_controller_asks_for_the_node_and_takes_that_back(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    started: asyncio.Queue[Tell] = asyncio.Queue()
    ended = asyncio.Event()

    class Watch:
        def __init__(self, settings: Any, tell: Tell, *rest: Any) -> None:
            self._tell = tell

        def start(self) -> None:
            started.put_nowait(self._tell)

        def close(self) -> None:
            ended.set()

    monkeypatch.setattr(kubernetes, "KubeNodeWatch", Watch)
    known = {0: "ImagePullBackOff", 1: "OOMKilled"}
    monkeypatch.setattr(AgentPods, "check", lambda *_: Checked(known, False, False))

    async def lead() -> None:
        store = MemoryStore()
        record = AgentRecord(1, 1, (), (), "host:1", kube_node="gpu-7")
        await store.put(key_of("job", record), encode(record))
        changes = store.watch("/everstep/job/requests/")

        async def asked() -> object:
            change = await anext(changes)
            assert change.value is not None
            return decode("job", change.key, change.value)

        settings = KubernetesConfig(watch=True, pods="app=x")
        troubles: asyncio.Queue[PodTrouble | DomainLabels] = asyncio.Queue()
        tell_trouble = troubles.put_nowait
        kube_nodes = KubeNodes(
            store, "job", "us", 2, settings, tell_trouble, pytest.fail, AgentPods.find(settings, {})
        )
        async with kube_nodes.followed():
            await store.put(leader_key("job"), b"others")
            assert started.empty()
            await store.put(leader_key("job"), b"us")
            tell = await started.get()
            # Node 1 has an agent, and a reason of no interest.
            assert await troubles.get() == PodTrouble(0, "ImagePullBackOff")
            tell(GOES)
            tell(NodeState("gpu-8", nvlink_domain="rack"))
            tell(AllListed())
            assert await asked() == OURS
            assert await troubles.get() == DomainLabels({"gpu-8": "rack"})
            tell(NodeState("gpu-7"))
            assert await asked() == DrainRequested(1)
            await store.put(leader_key("job"), b"others")
            await ended.wait()

    asyncio.run(asyncio.wait_for(lead(), TIMEOUT_SECONDS))

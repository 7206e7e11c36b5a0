"""The leader's reaction to the state of the job's Kubernetes nodes.

When a Kubernetes node signals that it should be vacated, the leader writes a drain request to the
store, and withdraws the request when the signal is gone. It leaves drain requests from other
sources alone. The requests therefore survive a change of leader. The controller makes the decision,
so a job that needs the node keeps running on it.

While any node lacks an agent, the leader periodically asks Kubernetes why the pod is pending or was
killed, and records the answer in the journal. It also deletes the pods that are stuck on
unreachable nodes (`health.lost_pods`), and those of agents that have left for lack of usable GPUs
(`broken_hosts`). None of this needs access to nodes (`kube_pods`).

everstep does not cordon or annotate nodes. That is the task of tools that see all jobs, and two
tools that cordon would need a shared limit. Draining the agent instead would end its pod, which
would restart on the same node.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from importlib import import_module
from random import Random

import msgspec

from everstep.elastic.config.kubernetes import KubernetesConfig
from everstep.elastic.controller.base.events import DomainLabels, PodTrouble
from everstep.elastic.launch.broken_hosts import BrokenHost
from everstep.elastic.launch.kube_pods import AgentPods
from everstep.elastic.launch.stored_job import Notify, read_agents
from everstep.elastic.linux.tasks import running
from everstep.elastic.protocol.keys import (
    BROKEN_HOSTS,
    decode,
    encode,
    job_prefix,
    key_of,
    leader_key,
    node_of_agent,
)
from everstep.elastic.protocol.messages import AgentRecord, DrainRequested, DrainSource
from everstep.elastic.run_files.own_errors import keep_running
from everstep.elastic.store.port import Change, Store
from everstep.health.lost_pods import LostPods
from everstep.health.node_signals import AllListed, NodeState, Unreachable

LOOK_SECONDS = 60.0
"""The longest interval between checks on missing agents' pods."""
FIRST_LOOK_SECONDS = 2.0
"""The first such interval, which then doubles."""
LOST_LOOK_SECONDS = 15.0
"""The longest such interval while a pod is on an unreachable node."""


def drain_requests(
    kube_nodes: Mapping[int, str],
    states: Mapping[str, NodeState],
    asked: Mapping[int, DrainRequested],
    *,
    all_known: bool = True,
    manager: DrainSource = DrainSource.KUBERNETES,
) -> Iterator[DrainRequested]:
    """Yield the drain requests to make or withdraw, given the Kubernetes nodes' `states`.

    `kube_nodes` maps the job's node numbers to Kubernetes node names, and `asked` has the current
    request for each node. A request is withdrawn only if the states of all Kubernetes nodes are
    known. Requests that did not come from the cluster manager `manager` are left alone.
    """
    for node, kube_node in sorted(kube_nodes.items()):
        state = states.get(kube_node)
        present = asked.get(node, DrainRequested(node))
        wanted = f"{manager}: {state.reason} on {kube_node}" if state and state.reason else ""
        if wanted == present.reason or present.belongs_to_another(manager):
            continue
        if wanted:
            yield DrainRequested(node, wanted, manager)
        elif all_known:
            yield DrainRequested(node)


class KubeNodes:
    """A watcher of the Kubernetes nodes on which a job runs.

    It is active only while the controller `name` is the leader. It calls `tell` with the reason why
    one of the `pods` has no agent and, with `settings.watch`, with the nodes' NVLink domains, which
    agents have no permission to read.
    """

    def __init__(
        self,
        store: Store,
        job: str,
        name: str,
        nodes: int,
        settings: KubernetesConfig,
        tell: Callable[[PodTrouble | DomainLabels], None],
        notify: Notify,
        pods: AgentPods | None,
    ) -> None:
        self._pods = pods
        self._look_seconds = FIRST_LOOK_SECONDS
        self._problem = ""
        self._nodes = set(range(nodes))
        # The nodes that have joined, even beyond `nodes`, for as long as they have a pod.
        self._joined: set[int] = set()
        self._lost = LostPods(settings.replace_lost_pods_after_seconds)
        self._tell = tell
        self._told: dict[int, str] = {}
        self._look_at = 0.0
        self._store = store
        self._job = job
        self._name = name
        self._settings = settings
        self._notify = notify
        self._leads = False
        self._kube_nodes: dict[int, str] = {}
        self._asked: dict[int, DrainRequested] = {}
        self._states: dict[str, NodeState] = {}
        # The hosts without usable GPUs, by the UID of a pod that may still have to be deleted.
        self._broken: dict[str, str] = {}
        self._domains: dict[str, str] = {}
        self._all_known = self._has_new_domains = False
        self._news: asyncio.Queue[Change | NodeState | AllListed] = asyncio.Queue()

    def followed(self) -> AbstractAsyncContextManager[object]:
        """Watch the Kubernetes nodes during an `async with` block."""
        if not self._settings.watch and self._pods is None:
            return nullcontext()
        return running(keep_running("Watching the Kubernetes nodes", self._follow))

    async def _follow(self) -> None:
        # Workers and the simulation do not need this import, and it would stall the event loop.
        await asyncio.to_thread(import_module, "everstep.health.probes.kubernetes")
        from everstep.health.probes.kubernetes import KubeNodeWatch

        loop = asyncio.get_running_loop()

        def hear(news: NodeState | AllListed) -> None:
            loop.call_soon_threadsafe(self._news.put_nowait, news)

        def complain(problem: str) -> None:
            loop.call_soon_threadsafe(self._notify, problem)

        readers = [asyncio.create_task(self._read(prefix)) for prefix in self._prefixes()]
        watch: KubeNodeWatch | None = None
        try:
            while True:
                await self._learn_news()
                if self._leads and watch is None and self._settings.watch:
                    watch = KubeNodeWatch(self._settings, hear, complain, Random())
                    watch.start()
                elif not self._leads and watch is not None:
                    watch.close()
                    watch = None
                    self._all_known = False
                    self._states.clear()
                if self._leads:
                    await self._act()
        finally:
            if watch is not None:
                watch.close()
            for reader in readers:
                reader.cancel()

    def _prefixes(self) -> tuple[str, ...]:
        folders = "agents/", "requests/drain/", BROKEN_HOSTS
        return leader_key(self._job), *(job_prefix(self._job) + folder for folder in folders)

    async def _read(self, prefix: str) -> None:
        found = await self._store.get_prefix(prefix)
        for key, value in found.values.items():
            self._news.put_nowait(Change(key, value, found.revision))
        async for change in self._store.watch(prefix, after=found.revision):
            self._news.put_nowait(change)

    async def _learn_news(self) -> None:
        """Wait for a Kubernetes node event or the next deadline, then apply all queued events."""
        loop = asyncio.get_running_loop()
        due = self._look_at if self._leads else math.inf
        with suppress(TimeoutError):
            async with asyncio.timeout_at(None if due == math.inf else due):
                self._learn(await self._news.get(), loop.time())
        while not self._news.empty():
            self._learn(self._news.get_nowait(), loop.time())

    def _learn(self, news: Change | NodeState | AllListed, now: float) -> None:
        if isinstance(news, AllListed):
            self._all_known = True
            return
        if isinstance(news, NodeState):
            self._states[news.name] = news
            # A label may vanish for a while, as during an upgrade of the GPU Operator.
            if news.nvlink_domain not in ("", self._domains.get(news.name)):
                self._domains[news.name] = news.nvlink_domain
                self._has_new_domains = True
            return
        if news.key == leader_key(self._job):
            self._leads = news.value == self._name.encode()
            return
        if news.value is not None and news.key.startswith(job_prefix(self._job) + BROKEN_HOSTS):
            broken = msgspec.json.decode(news.value, type=BrokenHost)
            self._broken[broken.pod_uid] = broken.host
            self._look_at = now
            return
        message = decode(self._job, news.key, news.value) if news.value is not None else None
        match message:
            case AgentRecord(node=node, kube_node=kube_node):
                self._kube_nodes[node] = kube_node
                self._joined.add(node)
                self._told.pop(node, None)
            case DrainRequested(node):
                self._asked[node] = message
            case _:
                if (gone := node_of_agent(self._job, news.key)) is not None:
                    self._kube_nodes.pop(gone, None)
                    self._look_seconds = FIRST_LOOK_SECONDS
                    self._look_at = min(self._look_at, now + FIRST_LOOK_SECONDS)

    async def _act(self) -> None:
        if self._all_known and self._has_new_domains:
            self._has_new_domains = False
            self._tell(DomainLabels(dict(self._domains)))
        for request in drain_requests(
            self._kube_nodes, self._states, self._asked, all_known=self._all_known
        ):
            self._asked[request.node] = request
            await self._store.put(key_of(self._job, request), encode(request))
        if self._look_at <= asyncio.get_running_loop().time():
            await self._look_at_pods()

    async def _look_at_pods(self) -> None:
        """Ask Kubernetes why the pods of missing nodes do not run, and report each reason once."""
        self._look_at = math.inf
        if self._pods is None:
            return
        loop = asyncio.get_running_loop()
        # A pod is deleted by force only on the store's own word that its agent has no lease.
        agents = await read_agents(self._store, self._job)
        missing = (self._nodes | self._joined) - {agent.node for agent in agents}
        self._look_seconds = min(2 * self._look_seconds, LOOK_SECONDS)
        unreachable = {name for name, state in self._states.items() if state.is_unreachable}
        try:
            checked = await asyncio.to_thread(
                self._pods.check, agents, self._lost, loop.time(), unreachable
            )
        except Unreachable as error:
            if error.problem != self._problem:
                await asyncio.to_thread(self._notify, f"Cannot check the agents' pods: {error}.")
            self._problem = error.problem
            self._look_at = loop.time() + self._look_seconds
            return
        self._problem = ""
        self._joined -= missing - checked.nodes
        if checked.is_changing:
            self._look_seconds = FIRST_LOOK_SECONDS
        elif checked.has_lost:
            self._look_seconds = min(self._look_seconds, LOST_LOOK_SECONDS)
        if missing or checked.has_fallbacks or checked.is_changing or checked.has_lost:
            self._look_at = loop.time() + self._look_seconds
        troubles = checked.troubles
        for node in sorted(missing & troubles.keys()):
            if self._told.get(node) != troubles[node]:
                self._told[node] = troubles[node]
                self._tell(PodTrouble(node, troubles[node]))
        if self._broken:
            await self._delete_broken_pods(self._pods)

    async def _delete_broken_pods(self, pods: AgentPods) -> None:
        try:
            deleted = await asyncio.to_thread(pods.delete_broken, self._broken)
        except Unreachable as error:
            says = f"Cannot replace a pod without usable GPUs: {error}. You can delete it yourself."
            await asyncio.to_thread(self._notify, says)
            self._look_at = min(self._look_at, asyncio.get_running_loop().time() + LOOK_SECONDS)
            return
        self._broken.clear()
        for node, reason in deleted.items():
            self._tell(PodTrouble(node, reason))

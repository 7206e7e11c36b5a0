"""A controller's checks on the pods of the Helm chart's etcd.

Every controller makes them in a thread from its start, since they matter most while etcd does not
answer and nobody leads. For that reason, the warnings go to a file instead of the journal.

A member on an unreachable node may still run and have its volume, so only a user may delete it by
force. The pods of an earlier install are another matter, because their etcd and its leases are
gone. They keep this install's pods from being created, and are deleted (`health.lost_pods`).
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

from everstep.elastic.config.kubernetes import KubernetesConfig
from everstep.elastic.launch.announcements import event_time
from everstep.elastic.launch.kube_pods import AgentPods
from everstep.elastic.launch.stored_job import Notify
from everstep.elastic.run_files.cluster_warnings import read_warnings, write_warnings
from everstep.elastic.run_files.own_errors import ErrorLog
from everstep.elastic.store.job_clock import HostClocks
from everstep.health.lost_pods import LostPods, how_to_delete, is_of_earlier_install
from everstep.health.node_signals import Unreachable
from everstep.health.pod_signals import Owner, Pod, PodMetadata

VARIABLE = "EVERSTEP_KUBE_ETCD_PODS"
"""The environment variable with the label selector of etcd's pods."""
MEMBERS = 3
LOOK_SECONDS = 60.0
EARLY_LOOK_SECONDS = 10.0
"""The interval between checks while an earlier install may have pods."""


class Finding(NamedTuple):
    """Something that a user should know about a pod. `reason` is that of its Event."""

    pod: Pod
    reason: str
    text: str


def member_warnings(members: Sequence[Pod], namespace: str) -> Iterator[Finding]:
    """Yield the members that are lost, and one to move if a single node has most of them."""
    by_node = defaultdict[str, list[Pod]](list)
    for pod in members:
        if pod.is_unreachable or pod.is_evicted_by_taint:
            text = (
                f"The etcd pod {pod.metadata.name} is stuck on {pod.node_name}, and is replaced "
                f"only when that node returns. {how_to_delete(pod, namespace)}"
            )
            yield Finding(pod, "EtcdPodLost", text)
        elif pod.node_name and not pod.metadata.deletion_timestamp:
            by_node[pod.node_name].append(pod)
    for node, pods in by_node.items():
        if 2 * len(pods) > MEMBERS:
            text = (
                f"{node} has {len(pods)} of etcd's {MEMBERS} members, so the job cannot recover "
                "from any failure while that node is down. Once all members are ready and another "
                f"node is free, run `kubectl -n {namespace} delete pod {pods[-1].metadata.name}`."
            )
            yield Finding(pods[-1], "EtcdOnOneNode", text)


class EtcdPods:
    """The pods that `selector` names, in the release of the `agents`."""

    def __init__(
        self, selector: str, agents: AgentPods, run_dir: Path, controller: str, notify: Notify
    ) -> None:
        self.may_have_leftovers = True
        """Whether pods of an earlier install may exist. None can appear later."""
        self._selector = selector
        self._agents = agents
        self._namespace = agents.namespace
        self._run_dir = run_dir
        self._controller = controller
        self._notify = notify
        self._lost = LostPods()
        self._told: set[str] = set()

    def check(self, now: float) -> None:
        """Delete what an earlier install has left, and warn of the rest. Raises Unreachable."""
        from everstep.health.probes.kubernetes import list_pods

        members = list_pods(self._namespace, self._selector)
        findings: list[Finding] = []
        if self.may_have_leftovers and members:
            leftovers, installed_at = self._leftovers(members)
            self.may_have_leftovers = bool(leftovers)
            members = [pod for pod in members if pod not in leftovers]
            findings += self._delete(self._lost.due(leftovers, now, installed_at))
        findings += member_warnings(members, self._namespace)
        wall = HostClocks("").wall()
        # The other controllers find the same.
        told = self._told.union(read_warnings(self._run_dir, wall))
        self._told = {finding.text for finding in findings}
        write_warnings(self._run_dir, [finding.text for finding in findings])
        for finding in findings:
            if finding.text not in told:
                self._announce(finding)

    def _leftovers(self, members: Sequence[Pod]) -> tuple[list[Pod], str]:
        """Return the pods of earlier installs, and the time of this install."""
        from everstep.health.probes.kubernetes import list_pods

        etcd = self._statefulset(members)
        if etcd is None:
            return [], ""
        leftovers = [pod for pod in members if is_of_earlier_install(pod, etcd)]
        # A younger agent may have a lease in this etcd, so it is left to the leader.
        older = [
            pod
            for pod in list_pods(self._namespace, self._agents.selector)
            if pod.metadata.creation_timestamp < etcd.creation_timestamp
        ]
        if agents := self._statefulset(older):
            leftovers += [pod for pod in older if is_of_earlier_install(pod, agents)]
        return leftovers, etcd.creation_timestamp

    def _statefulset(self, pods: Sequence[Pod]) -> PodMetadata | None:
        """Return the StatefulSet that now has the name of the pods' owner."""
        from everstep.health.probes.kubernetes import read_statefulset

        names = (it.name for pod in pods for it in pod.metadata.owners if it.kind == "StatefulSet")
        name = next(names, None)
        return read_statefulset(self._namespace, name) if name else None

    def _delete(self, pods: Sequence[Pod]) -> list[Finding]:
        """Delete pods by force, and return a warning for each that remains."""
        from everstep.health.probes.kubernetes import delete_pod

        findings = []
        for pod in pods:
            name = pod.metadata.name
            stuck = f"The pod {name} of an earlier install is stuck on {pod.node_name}"
            try:
                if delete_pod(self._namespace, name, pod.metadata.uid, by_force=True):
                    text = f"{stuck}, which is unreachable, so it is deleted by force."
                    self._announce(Finding(pod, "DeletedByForce", text))
            except Unreachable as error:
                text = (
                    f"{stuck}, and cannot be deleted, because {error.problem}. "
                    f"{how_to_delete(pod, self._namespace)}"
                )
                findings.append(Finding(pod, "PodStuck", text))
        return findings

    def _announce(self, finding: Finding) -> None:
        from everstep.health.probes.kubernetes import create_event

        self._notify(finding.text)
        create_event(
            self._namespace,
            Owner("v1", "Pod", finding.pod.metadata.name, finding.pod.metadata.uid),
            kind="Warning",
            reason=finding.reason,
            message=finding.text,
            when=event_time(HostClocks("").wall()),
            source=self._controller,
        )


@contextmanager
def watching_etcd_pods(
    environment: Mapping[str, str], run_dir: Path, controller: str, notify: Notify
) -> Iterator[None]:
    """Check on etcd's pods until the end of the block, if the chart names them."""
    agents = AgentPods.find(KubernetesConfig(), environment)
    if agents is None or VARIABLE not in environment or find_spec("kubernetes") is None:
        yield
        return
    pods = EtcdPods(environment[VARIABLE], agents, run_dir, controller, notify)
    is_over = threading.Event()

    def watch() -> None:
        errors = ErrorLog()
        pause = 0.0
        while not is_over.wait(pause):
            # The leader reports an API server that does not answer.
            with errors.contained("Checking etcd's pods"), suppress(Unreachable):
                pods.check(time.monotonic())
            pause = EARLY_LOOK_SECONDS if pods.may_have_leftovers else LOOK_SECONDS

    # This thread is never joined, because the API server or the file system may hang.
    threading.Thread(target=watch, name="etcd-pods", daemon=True).start()
    try:
        yield
    finally:
        is_over.set()

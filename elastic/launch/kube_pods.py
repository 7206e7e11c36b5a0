"""The leader's checks on the agents' pods: why they do not run, and which to create or delete.

The Helm chart names the pods in environment variables of the controllers. Unlike the job's
settings, these can change while the job runs.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import replace

from everstep.elastic.config.kubernetes import KubernetesConfig
from everstep.elastic.protocol.messages import AgentRecord
from everstep.health.fallback_pods import Create, changes, manifest
from everstep.health.formatting import counted
from everstep.health.lost_pods import LostPods, how_to_delete
from everstep.health.node_signals import Unreachable
from everstep.health.pod_signals import JOB_FINALIZER, Pod, node_of_pod, pod_trouble


class Checked(NamedTuple):
    """The result of one check on the agents' pods."""

    troubles: dict[int, str]
    """Why pods do not work, by node number."""
    has_fallbacks: bool
    is_changing: bool
    """Whether pods were just created or deleted."""
    has_lost: bool = False
    """Whether a pod is waiting to be deleted by force."""
    nodes: frozenset[int | None] = frozenset()
    """The nodes that have a pod."""


@dataclass(frozen=True, slots=True)
class AgentPods:
    """The pods of a job's agents."""

    namespace: str
    selector: str
    gpu_resource: str = ""
    min_gpus: int = 0
    """The fewest GPUs of a fallback pod, or 0 if the job has no such pods."""

    @classmethod
    def find(cls, settings: KubernetesConfig, environment: Mapping[str, str]) -> AgentPods | None:
        """Return the pods that the chart or the settings name, or None if neither does."""
        if selector := environment.get("EVERSTEP_KUBE_PODS"):
            return cls(
                environment.get("EVERSTEP_KUBE_NAMESPACE", settings.namespace),
                selector,
                environment.get("EVERSTEP_KUBE_GPU_RESOURCE", ""),
                int(environment.get("EVERSTEP_KUBE_MIN_GPUS", 0)),
            )
        is_wanted = settings.watch or settings.replace_lost_pods_after_seconds
        return cls(settings.namespace, settings.pods) if is_wanted and settings.pods else None

    def check(
        self,
        agents: Sequence[AgentRecord],
        lost: LostPods,
        now: float,
        unreachable: Collection[str] = (),
    ) -> Checked:
        """List the pods, delete those that are lost, and create or delete fallback pods.

        `agents` are those that have a lease. The `unreachable` nodes are known only to a job that
        watches them. Blocks, and raises Unreachable.
        """
        from everstep.health.probes.kubernetes import create_pod, delete_pod, list_pods

        pods = [
            replace(pod, has_unreachable_node=pod.node_name in unreachable)
            for pod in list_pods(self.namespace, self.selector)
        ]
        troubles = {pod.metadata.uid: self._trouble(pod) for pod in pods}
        for pod in pods:
            if pod.fallback_gpus and not pod.is_unschedulable and (own := pod_trouble(pod)):
                troubles |= {it.uid: f"{pod.metadata.name}: {own}" for it in pod.metadata.owners}
        # An agent whose host is unknown may be in any pod of its node.
        leased = {(agent.node, agent.kube_node) for agent in agents}
        idle = [
            pod
            for pod in pods
            if leased.isdisjoint((node_of_pod(pod), host) for host in (pod.node_name, ""))
        ]
        due = lost.due(idle, now)
        refusals = self._delete_lost(due)
        for pod in due:
            deleted = f"Deleted by force: it was stuck on the unreachable node {pod.node_name}"
            trouble = refusals.get(pod.metadata.uid, deleted)
            for it in pod.metadata.owners if pod.fallback_gpus else [pod.metadata]:
                troubles[it.uid] = trouble
        # Somebody else's finalizer may keep a pod that an earlier check has deleted.
        is_changing = any(
            pod.metadata.deletion_grace_period_seconds and pod.metadata.uid not in refusals
            for pod in due
        )
        for change in changes(pods, self.gpu_resource, self.min_gpus) if self.min_gpus else ():
            if not isinstance(change, Create):
                delete_pod(self.namespace, change.name)
                continue
            try:
                create_pod(self.namespace, manifest(change.pending, self.gpu_resource, change.gpus))
                is_changing = True
            except Unreachable as error:
                troubles[change.pending.metadata.uid] += f" That failed, because {error}"
        by_node = {
            node: troubles[pod.metadata.uid]
            for pod in pods
            if troubles[pod.metadata.uid] and not pod.fallback_gpus
            if (node := node_of_pod(pod)) is not None
        }
        has_fallbacks = any(pod.fallback_gpus for pod in pods)
        has_lost = any(it.is_unreachable or it.is_evicted_by_taint for it in idle if it not in due)
        nodes = frozenset(map(node_of_pod, pods))
        return Checked(by_node, has_fallbacks, is_changing, has_lost, nodes)

    def _delete_lost(self, pods: Iterable[Pod]) -> dict[str, str]:
        """Delete pods by force, and return what to say of those that remain, by UID."""
        from everstep.health.probes.kubernetes import delete_pod, remove_finalizer

        refusals = {}
        for pod in pods:
            try:
                delete_pod(self.namespace, pod.metadata.name, pod.metadata.uid, by_force=True)
                if JOB_FINALIZER in pod.metadata.finalizers:
                    remove_finalizer(self.namespace, pod.metadata.name, JOB_FINALIZER)
            except Unreachable as error:
                refusals[pod.metadata.uid] = (
                    f"Terminating: it is stuck on the unreachable node {pod.node_name}, and the "
                    f"controller cannot delete it, because {error.problem}. "
                    f"{how_to_delete(pod, self.namespace)} The chart permits controllers to do "
                    "that if you set job.kubernetes.replace_lost_pods_after_seconds."
                )
        return refusals

    def delete_broken(self, hosts: Mapping[str, str]) -> dict[int, str]:
        """Delete the pods whose agents have given up these `hosts`, which are keyed by pod UID.

        Returns what happened, by node number. Blocks, and raises Unreachable.
        """
        from everstep.health.probes.kubernetes import delete_pod, list_pods

        deleted = {}
        for pod in list_pods(self.namespace, self.selector):
            metadata = pod.metadata
            node = node_of_pod(pod)
            if metadata.uid in hosts and not metadata.deletion_timestamp:
                delete_pod(self.namespace, metadata.name, metadata.uid)
                if node is not None:
                    deleted[node] = f"Deleted: it had no usable GPU on {hosts[metadata.uid]}"
        return deleted

    def _trouble(self, pod: Pod) -> str:
        trouble = pod_trouble(pod)
        if pod.is_unschedulable and self.min_gpus:
            least = counted(self.min_gpus, "GPU")
            return f"{trouble} The controller looks for a node with at least {least}."
        if self.gpu_resource and f"Insufficient {self.gpu_resource}" in trouble:
            return f"{trouble} To use a node that has lost a GPU, set the chart's minGpusPerNode."
        return trouble

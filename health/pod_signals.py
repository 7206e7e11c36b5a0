"""Kubernetes' explanation of why a node's pod has no working agent. This module is pure.

The pod is inspected only while its agent is missing. A problem that has ended by then may still be
the reason, such as an out-of-memory kill of a container that is running again.
"""

from __future__ import annotations

import re

import msgspec

from everstep.health.node_signals import Condition, Metadata

INDEX_LABELS = ("apps.kubernetes.io/pod-index", "batch.kubernetes.io/job-completion-index")
"""The labels that hold a pod's index. Older Kubernetes versions have it only in the pod's name."""
FALLBACK_LABEL = "everstep/fallback-gpus"
"""The label of a pod that runs in place of a Pending one, with its number of GPUs."""
JOB_FINALIZER = "batch.kubernetes.io/job-tracking"
"""With this finalizer, a Job keeps even a pod that was deleted by force, until its kubelet reports
that it has ended."""
USUAL = frozenset({"ContainerCreating", "PodInitializing", ""})
"""The waiting reasons of a container that starts normally."""


class Waiting(msgspec.Struct, frozen=True, rename="camel"):
    """The state of a container that has not started or restarted yet."""

    reason: str = ""
    message: str = ""


class Terminated(msgspec.Struct, frozen=True, rename="camel"):
    """The state of a container that has ended."""

    reason: str = ""
    exit_code: int = 0


class ContainerState(msgspec.Struct, frozen=True, rename="camel"):
    """The state of a container. At most one field is set."""

    waiting: Waiting | None = None
    terminated: Terminated | None = None


class Container(msgspec.Struct, frozen=True, rename="camel"):
    """A container's current state, and its state before the last restart."""

    state: ContainerState = ContainerState()
    last_state: ContainerState = ContainerState()


class PodCondition(Condition, frozen=True, rename="camel"):
    """A condition of a pod. `message` explains why the condition is not met."""

    reason: str = ""
    message: str = ""


class PodStatus(msgspec.Struct, frozen=True, rename="camel"):
    """The observed state of a pod."""

    reason: str = ""
    message: str = ""
    conditions: list[PodCondition] = []
    container_statuses: list[Container] = []
    init_container_statuses: list[Container] = []
    phase: str = ""
    nominated_node_name: str = ""


class Owner(msgspec.Struct, frozen=True, rename="camel"):
    """The object that a pod belongs to, such as a StatefulSet."""

    api_version: str
    kind: str
    name: str
    uid: str


class PodMetadata(Metadata, frozen=True, rename="camel"):
    """The metadata of a pod, or of its StatefulSet."""

    uid: str = ""
    deletion_timestamp: str | None = None
    """The time at which the grace period of a deleted pod ends."""
    owners: list[Owner] = msgspec.field(name="ownerReferences", default_factory=list)
    creation_timestamp: str = ""
    deletion_grace_period_seconds: int = 0
    finalizers: tuple[str, ...] = ()


class _Placement(msgspec.Struct, frozen=True, rename="camel"):
    node_name: str = ""


class Pod(msgspec.Struct, frozen=True, rename="camel"):
    """A pod, as the API server sends it."""

    metadata: PodMetadata
    status: PodStatus = PodStatus()
    spec: msgspec.Raw = msgspec.Raw(b"{}")
    has_unreachable_node: bool = False
    """Added from a watch of the nodes, as a pod that was not ready anyway does not show it."""

    @property
    def fallback_gpus(self) -> int:
        """The number of GPUs of a pod that runs in place of a Pending one, or 0 for other pods."""
        return int(self.metadata.labels.get(FALLBACK_LABEL, 0))

    @property
    def is_unschedulable(self) -> bool:
        """Whether the scheduler has found no node for the pod, not even by preempting others."""
        reasons = (it.reason for it in self.status.conditions if it.type == "PodScheduled")
        return "Unschedulable" in reasons and not self.status.nominated_node_name

    @property
    def node_name(self) -> str:
        """The pod's Kubernetes node, or an empty string if it has none yet."""
        return msgspec.json.decode(self.spec, type=_Placement).node_name

    @property
    def is_unreachable(self) -> bool:
        """Whether the pod's node has stopped reporting.

        Kubernetes then clears Ready alone. A kubelet also clears ContainersReady, or names a gate.
        """
        if self.has_unreachable_node:
            return True
        found = {it.type: (it.status, it.reason) for it in self.status.conditions}
        return (found.get("Ready"), found.get("ContainersReady")) == (("False", ""), ("True", ""))

    @property
    def is_evicted_by_taint(self) -> bool:
        """Whether a taint of its node, such as `unreachable`, has had the pod deleted."""
        reasons = (it.reason for it in self.status.conditions if it.status == "True")
        return "DeletionByTaintManager" in reasons and self.metadata.deletion_timestamp is not None


def node_of_pod(pod: Pod) -> int | None:
    """Return the number of the node that the pod's agent serves, or None if it is unknown."""
    for label in INDEX_LABELS:
        if label in pod.metadata.labels:
            return int(pod.metadata.labels[label])
    found = re.search(r"-(\d+)$", pod.metadata.name)
    return int(found[1]) if found else None


def pod_trouble(pod: Pod) -> str:
    """Return why the pod does not work, or an empty string if Kubernetes reports no problem."""
    status = pod.status
    if pod.is_unreachable:
        return f"Unreachable: Kubernetes has lost contact with {pod.node_name}"
    if pod.is_evicted_by_taint:
        return f"Terminating: a taint has evicted it from {pod.node_name}"
    if status.reason:
        return _sentence(status.reason, status.message)
    for condition in status.conditions:
        if condition.type == "PodScheduled" and condition.status == "False":
            # The scheduler goes on to list why each of its ways to make room has failed.
            why = re.split(r" (?:no new claims to deallocate|preemption:)", condition.message)[0]
            return _sentence(condition.reason, why)
    for container in (*status.init_container_statuses, *status.container_statuses):
        before = container.last_state.terminated or container.state.terminated
        waiting = container.state.waiting
        if before is not None and before.reason == "OOMKilled":
            return "OOMKilled: its container needed more memory than its limit"
        if waiting is not None and waiting.reason not in USUAL:
            ended = f"its last exit code was {before.exit_code}" if before is not None else ""
            return _sentence(waiting.reason, ended or waiting.message)
    return ""


def _sentence(reason: str, message: str) -> str:
    return f"{reason}: {message}" if message else reason

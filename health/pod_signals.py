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


class Pod(msgspec.Struct, frozen=True, rename="camel"):
    """A pod, as the API server sends it."""

    metadata: Metadata
    status: PodStatus = PodStatus()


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
    if status.reason:
        return _sentence(status.reason, status.message)
    for condition in status.conditions:
        if condition.type == "PodScheduled" and condition.status == "False":
            return _sentence(condition.reason, condition.message)
    for container in status.container_statuses:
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

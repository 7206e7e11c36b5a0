"""The state of a Kubernetes node, and whether the job should leave it. This module is pure.

Only the signals that the settings list count. They are taints of autoscalers and interruption
handlers, conditions of the node-problem-detector, and NVSentinel's node state. A node that is not
ready is no reason to leave, because its agent's lease shows sooner and more reliably whether the
node works.
"""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Protocol

import msgspec

UNCORDONED = (
    "quarantinedNodeUncordonedManually",
    "k8saas.nvidia.com/quarantinedNodeUncordonedManually",
)
"""Both spellings of NVSentinel's annotation for a node that was uncordoned manually."""
NVSENTINEL = "dgxc.nvidia.com/"
CLIQUE = "nvidia.com/gpu.clique"
"""The label in which NVIDIA's GPU Operator names a node's NVLink domain, as CLUSTER_UUID.CLIQUE."""
NO_CLUSTER = "00000000-0000-0000-0000-000000000000"


class Metadata(msgspec.Struct, frozen=True, rename="camel"):
    """The metadata of a Kubernetes object. `resource_version` is its position in the history."""

    name: str = ""
    resource_version: str = ""
    labels: dict[str, str] = {}
    annotations: dict[str, str] = {}


class Taint(msgspec.Struct, frozen=True, rename="camel"):
    """A taint, which keeps pods off a node."""

    key: str


class Condition(msgspec.Struct, frozen=True, rename="camel"):
    """A condition of a node or pod. `status` is "True", "False" or "Unknown"."""

    type: str
    status: str


class Spec(msgspec.Struct, frozen=True, rename="camel"):
    """The desired state of a node."""

    taints: list[Taint] = []
    unschedulable: bool = False


class Status(msgspec.Struct, frozen=True, rename="camel"):
    """The observed state of a node."""

    conditions: list[Condition] = []


class KubeNode(msgspec.Struct, frozen=True, rename="camel"):
    """A node, as the API server sends it."""

    metadata: Metadata
    spec: Spec = Spec()
    status: Status = Status()


class NodeState(msgspec.Struct, frozen=True):
    """The state of the Kubernetes node `name`, as far as it matters to the job.

    `reason` says why the job should leave the node, and is empty if the job may stay.
    """

    name: str
    reason: str = ""
    is_unreachable: bool = False
    nvlink_domain: str = ""


class AllListed(msgspec.Struct, frozen=True):
    """The notice that all Kubernetes nodes were listed, so any node not reported is healthy."""


class Unreachable(Exception):
    """The API server does not respond, or rejects a request. The message says what to do.

    `problem` identifies the kind of error, without details that may differ between attempts.
    """

    def __init__(self, problem: str, details: str = "") -> None:
        super().__init__(f"{problem} {details}".rstrip())
        self.problem = problem


class NodeSettings(Protocol):
    """The settings that this module reads. The `kubernetes` section documents them."""

    @property
    def leave_on_taints(self) -> Sequence[str]: ...
    @property
    def leave_on_conditions(self) -> Sequence[str]: ...
    @property
    def leave_on_labels(self) -> Sequence[str]: ...
    @property
    def leave_when_cordoned(self) -> bool: ...


def node_state(node: KubeNode, settings: NodeSettings) -> NodeState:
    """Return the state of a Kubernetes node, as far as it matters to the job."""
    ready = {condition.status for condition in node.status.conditions if condition.type == "Ready"}
    clique = node.metadata.labels.get(CLIQUE, "")
    domain = "" if clique.startswith(NO_CLUSTER) else clique
    return NodeState(node.metadata.name, _reason(node, settings), "Unknown" in ready, domain)


def _reason(node: KubeNode, settings: NodeSettings) -> str:
    for taint in node.spec.taints:
        if _matches(taint.key, settings.leave_on_taints):
            return f"taint {taint.key}"
    for condition in node.status.conditions:
        if condition.status == "True" and _matches(condition.type, settings.leave_on_conditions):
            return f"condition {condition.type}"
    for key, value in node.metadata.labels.items():
        discarded = key.startswith(NVSENTINEL) and node.metadata.annotations.keys() & UNCORDONED
        if _matches(f"{key}={value}", settings.leave_on_labels) and not discarded:
            return f"label {key}={value}"
    if node.spec.unschedulable and settings.leave_when_cordoned:
        return "it is cordoned"
    return ""


def _matches(text: str, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(text, pattern) for pattern in patterns)

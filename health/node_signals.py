"""What Kubernetes says of a node, and whether the job is to leave it.

Pure. Only what the settings name counts: taints of autoscalers and of handlers of interruptions,
conditions of the node-problem-detector, the state that NVSentinel gives a node. That a node is not
ready is no reason to leave it: its agent's lease says earlier and better whether it works.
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
"""NVSentinel's annotation of a node that a person took back into service, in both spellings."""
NVSENTINEL = "dgxc.nvidia.com/"


class Metadata(msgspec.Struct, frozen=True, rename="camel"):
    """Names an object; `resource_version` is a position in the history of all of them."""

    name: str = ""
    resource_version: str = ""
    labels: dict[str, str] = {}
    annotations: dict[str, str] = {}


class Taint(msgspec.Struct, frozen=True, rename="camel"):
    """Keeps pods away."""

    key: str


class Condition(msgspec.Struct, frozen=True, rename="camel"):
    """`status` is True, False or Unknown."""

    type: str
    status: str


class Spec(msgspec.Struct, frozen=True, rename="camel"):
    """What is wanted of a node."""

    taints: list[Taint] = []
    unschedulable: bool = False


class Status(msgspec.Struct, frozen=True, rename="camel"):
    """How a node is."""

    conditions: list[Condition] = []


class KubeNode(msgspec.Struct, frozen=True, rename="camel"):
    """A node, as the API server sends it."""

    metadata: Metadata
    spec: Spec = Spec()
    status: Status = Status()


class NodeState(msgspec.Struct, frozen=True):
    """What matters of the Kubernetes node `name`. `reason` is why the job is to leave it, empty if
    it is not."""

    name: str
    reason: str = ""
    is_unreachable: bool = False


class AllListed(msgspec.Struct, frozen=True):
    """All Kubernetes nodes were listed, so one of which nothing was told is as others are."""


class Unreachable(Exception):
    """The API server does not answer, or refuses; the message says what to do."""


class NodeSettings(Protocol):
    """The settings of the section `kubernetes` that are read here; they are described there."""

    @property
    def leave_on_taints(self) -> Sequence[str]: ...
    @property
    def leave_on_conditions(self) -> Sequence[str]: ...
    @property
    def leave_on_labels(self) -> Sequence[str]: ...
    @property
    def leave_when_cordoned(self) -> bool: ...


def node_state(node: KubeNode, settings: NodeSettings) -> NodeState:
    """What matters of a node."""
    ready = {each.status for each in node.status.conditions if each.type == "Ready"}
    return NodeState(node.metadata.name, _reason(node, settings), "Unknown" in ready)


def _reason(node: KubeNode, settings: NodeSettings) -> str:
    for taint in node.spec.taints:
        if _matches(taint.key, settings.leave_on_taints):
            return f"taint {taint.key}"
    for each in node.status.conditions:
        if each.status == "True" and _matches(each.type, settings.leave_on_conditions):
            return f"condition {each.type}"
    for key, value in node.metadata.labels.items():
        discarded = key.startswith(NVSENTINEL) and node.metadata.annotations.keys() & UNCORDONED
        if _matches(f"{key}={value}", settings.leave_on_labels) and not discarded:
            return f"label {key}={value}"
    if node.spec.unschedulable and settings.leave_when_cordoned:
        return "it is cordoned"
    return ""


def _matches(text: str, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(text, pattern) for pattern in patterns)

"""Which signs of a Kubernetes node make the job leave it."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from everstep.elastic.config.kubernetes import KubernetesConfig
from everstep.health.node_signals import KubeNode, NodeState, node_state

SENTINEL = "dgxc.nvidia.com/nvsentinel-state"
UNCORDONED = "quarantinedNodeUncordonedManually"
BY_DEFAULT = KubernetesConfig()


def state(
    settings: KubernetesConfig = BY_DEFAULT,
    spec: dict[str, Any] | None = None,
    conditions: dict[str, str] | None = None,
    **metadata: Any,
) -> NodeState:
    """That of a node as the API server sends it."""
    listed = [{"type": type, "status": status} for type, status in (conditions or {}).items()]
    sent = {
        "kind": "Node",
        "metadata": {"name": "gpu-7", "uid": "1", **metadata},
        "spec": {"podCIDR": "10.0.0.0/24", **(spec or {})},
        "status": {"conditions": [{"type": "MemoryPressure", "status": "False"}, *listed]},
    }
    return node_state(msgspec.json.decode(msgspec.json.encode(sent), type=KubeNode), settings)


@pytest.mark.parametrize(
    ("sent", "reason"),
    [
        ({}, ""),
        ({"conditions": {"Ready": "False"}}, ""),
        ({"conditions": {"KernelDeadlock": "True"}}, "condition KernelDeadlock"),
        ({"conditions": {"KernelDeadlock": "Unknown"}}, ""),
        ({"spec": {"unschedulable": True}}, ""),
        (
            {"spec": {"taints": [{"key": "karpenter.sh/disrupted", "effect": "NoSchedule"}]}},
            "taint karpenter.sh/disrupted",
        ),
        (
            {"spec": {"taints": [{"key": "aws-node-termination-handler/spot-itn"}]}},
            "taint aws-node-termination-handler/spot-itn",
        ),
        ({"spec": {"taints": [{"key": "node.kubernetes.io/unreachable"}]}}, ""),
        ({"labels": {SENTINEL: "draining"}}, f"label {SENTINEL}=draining"),
        ({"labels": {SENTINEL: "remediation-succeeded"}}, ""),
        ({"labels": {SENTINEL: "quarantined"}, "annotations": {UNCORDONED: "True"}}, ""),
        (
            {
                "labels": {SENTINEL: "quarantined"},
                "annotations": {f"k8saas.nvidia.com/{UNCORDONED}": "true"},
            },
            "",
        ),
    ],
)
def test_only_signs_that_the_settings_name_count(sent: dict[str, Any], reason: str) -> None:
    assert state(**sent) == NodeState("gpu-7", reason)


def test_a_cordoned_node_is_left_if_that_is_wanted() -> None:
    settings = KubernetesConfig(leave_when_cordoned=True)
    assert state(settings, spec={"unschedulable": True}).reason == "it is cordoned"


def test_a_node_that_kubernetes_cannot_ask_is_unreachable() -> None:
    assert state(conditions={"Ready": "Unknown"}).is_unreachable


def test_pods_are_only_replaced_if_it_is_known_which() -> None:
    with pytest.raises(ValueError, match=r"Set kubernetes\.pods"):
        KubernetesConfig(replace_lost_pods_after_seconds=60.0)

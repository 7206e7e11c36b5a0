"""The signals that Kubernetes gives for a failing pod."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from everstep.health.pod_signals import Pod, node_of_pod, pod_trouble


def pod(name: str = "run1-agent-3", labels: dict[str, str] | None = None, **status: Any) -> Pod:
    """One as the API server sends it."""
    sent = {"metadata": {"name": name, "labels": labels or {}, "uid": "1"}, "status": status}
    return msgspec.json.decode(msgspec.json.encode(sent), type=Pod)


def container(**states: Any) -> dict[str, Any]:
    """The status of a pod with this container."""
    return {"phase": "Running", "containerStatuses": [{"name": "agent", **states}]}


UNSCHEDULED = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}


@pytest.mark.parametrize(
    ("status", "trouble"),
    [
        (container(state={"running": {}}), ""),
        (container(state={"waiting": {"reason": "ContainerCreating"}}), ""),
        (
            {"conditions": [{**UNSCHEDULED, "message": "0/3 nodes are available"}]},
            "Unschedulable: 0/3 nodes are available",
        ),
        (
            container(state={"waiting": {"reason": "ImagePullBackOff", "message": "no such tag"}}),
            "ImagePullBackOff: no such tag",
        ),
        (
            container(
                state={"waiting": {"reason": "CrashLoopBackOff", "message": "back-off 10s"}},
                lastState={"terminated": {"reason": "Error", "exitCode": 2}},
            ),
            "CrashLoopBackOff: its last exit code was 2",
        ),
        (
            container(
                state={"running": {}},
                lastState={"terminated": {"reason": "OOMKilled", "exitCode": 137}},
            ),
            "OOMKilled: its container needed more memory than its limit",
        ),
        (
            {"phase": "Failed", "reason": "Evicted", "message": "The node was low on memory"},
            "Evicted: The node was low on memory",
        ),
    ],
)
def test_the_reason_is_the_one_that_helps(status: dict[str, Any], trouble: str) -> None:
    assert pod_trouble(pod(**status)) == trouble


def test_the_label_says_which_node_it_serves_and_else_the_name() -> None:
    assert node_of_pod(pod()) == 3
    assert node_of_pod(pod("x-0-abcde", {"batch.kubernetes.io/job-completion-index": "7"})) == 7
    assert node_of_pod(pod("run1-status")) is None

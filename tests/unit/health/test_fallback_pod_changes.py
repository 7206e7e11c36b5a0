"""When the leader creates and deletes pods that ask for fewer GPUs."""

import msgspec
import pytest

from everstep.health.fallback_pods import Create, Delete, changes, manifest
from everstep.health.pod_signals import Pod, node_of_pod

GPU = "nvidia.com/gpu"
REJECTED = {"conditions": [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}]}
RUNNING, PULLING = {"phase": "Running"}, {"phase": "Pending"}


def decoded(pod):
    return msgspec.json.decode(msgspec.json.encode(pod), type=Pod)


def original(status):
    metadata = {"name": "agent-3", "uid": "1", "labels": {"apps.kubernetes.io/pod-index": "3"}}
    spec = {"containers": [{"resources": {"limits": {GPU: "8"}}}, {"name": "sidecar"}]}
    return decoded({"metadata": metadata, "spec": spec, "status": status})


def fallback(gpus, status):
    return decoded(manifest(original(REJECTED), GPU, gpus) | {"status": status})


def test_fallback_pod_keeps_the_node_number():
    assert node_of_pod(fallback(7, RUNNING)) == 3


@pytest.mark.parametrize(
    ("status", "others", "expected"),
    [
        (REJECTED, [], [Create(original(REJECTED), 7)]),
        (PULLING, [], []),
        (REJECTED | {"nominatedNodeName": "a"}, [], []),
        (REJECTED, [fallback(7, RUNNING)], []),
        (
            REJECTED,
            [fallback(7, REJECTED)],
            [Delete("agent-3-7gpu"), Create(original(REJECTED), 6)],
        ),
        (REJECTED, [fallback(6, REJECTED)], [Delete("agent-3-6gpu")]),
        (REJECTED, [fallback(7, {"phase": "Failed"})], [Delete("agent-3-7gpu")]),
        (PULLING, [fallback(7, RUNNING)], []),
        (RUNNING, [fallback(7, RUNNING)], [Delete("agent-3-7gpu")]),
    ],
)
def test_fallback_pod_exists_only_while_the_original_cannot_run(status, others, expected):
    assert list(changes([original(status), *others], GPU, 6)) == expected

"""Decides when a pod with fewer GPUs runs in place of a Pending one. This module is pure.

A device plugin stops offering a failed GPU, so a pod that asks for all GPUs no longer fits its
node, and Kubernetes cannot change a pod's GPU request. A fallback pod is a copy of the Pending pod
that asks for fewer. The scheduler finds out how many fit: a copy that it rejects makes way for one
with a GPU less. None stays Pending, because it might take a healthy node that appears later.

The Pending pod keeps waiting for a healthy node, and takes over once it runs. It owns the copy, so
Kubernetes deletes both together. All state is in the pods, and survives a change of leader.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import msgspec

from everstep.health.pod_signals import FALLBACK_LABEL, Pod

ANNOTATIONS_OF_ONE_POD = ("kueue.x-k8s.io/", "scheduling.k8s.io/group-name")
"""With these annotations, a queue or a gang scheduler would count the copy as one of its pods."""


class Create(NamedTuple):
    """Create a copy of `pending` that asks for `gpus` GPUs."""

    pending: Pod
    gpus: int


class Delete(NamedTuple):
    """Delete a fallback pod, with its usual grace period."""

    name: str


def changes(pods: Sequence[Pod], resource: str, min_gpus: int) -> Iterator[Create | Delete]:
    """Yield what to do next about the job's agent `pods`. `resource` is the name of their GPUs."""
    fallbacks = {
        owner.uid: pod for pod in pods if pod.fallback_gpus for owner in pod.metadata.owners
    }
    for pod in pods:
        if pod.fallback_gpus or pod.metadata.deletion_timestamp:
            continue
        if (fallback := fallbacks.get(pod.metadata.uid)) is None:
            if pod.is_unschedulable and (gpus := _gpus(pod, resource)) > min_gpus:
                yield Create(pod, gpus - 1)
        elif fallback.metadata.deletion_timestamp:
            continue
        elif pod.status.phase == "Running" or fallback.status.phase == "Failed":
            yield Delete(fallback.metadata.name)
        elif fallback.is_unschedulable:
            yield Delete(fallback.metadata.name)
            if pod.is_unschedulable and fallback.fallback_gpus > min_gpus:
                yield Create(pod, fallback.fallback_gpus - 1)


def manifest(pending: Pod, resource: str, gpus: int) -> dict[str, Any]:
    """Return a copy of a Pending pod that asks for `gpus` GPUs, and has the same node number."""
    metadata = pending.metadata
    spec = msgspec.json.decode(pending.spec)
    for amounts in _amounts(spec, resource):
        amounts[resource] = str(min(gpus, int(amounts[resource])))
    owner = {"apiVersion": "v1", "kind": "Pod", "name": metadata.name, "uid": metadata.uid}
    return {
        "metadata": {
            "name": f"{metadata.name}-{gpus}gpu",
            "labels": {**metadata.labels, FALLBACK_LABEL: str(gpus)},
            "annotations": {
                key: value
                for key, value in metadata.annotations.items()
                if not key.startswith(ANNOTATIONS_OF_ONE_POD)
            },
            # Without a controller, a Job would adopt the pod, and `kubectl drain` would refuse it.
            "ownerReferences": [{**owner, "controller": True}],
        },
        "spec": spec,
    }


def _gpus(pod: Pod, resource: str) -> int:
    found = _amounts(msgspec.json.decode(pod.spec), resource)
    return max((int(amounts[resource]) for amounts in found), default=0)


def _amounts(spec: dict[str, Any], resource: str) -> Iterator[dict[str, str]]:
    """Yield the requests and limits that include `resource`."""
    for container in (*spec.get("initContainers", ()), *spec.get("containers", ())):
        for kind in ("requests", "limits"):
            if resource in (amounts := container.get("resources", {}).get(kind, {})):
                yield amounts

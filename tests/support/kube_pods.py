"""Pods as the API server sends them, in the states that a dead node leaves behind."""

import msgspec

from everstep.health.pod_signals import Pod

GRACE_SECONDS = 630
DELETED = {"deletionTimestamp": "2030-01-02T00:00:00Z", "deletionGracePeriodSeconds": GRACE_SECONDS}
EVICTED = {"type": "DisruptionTarget", "status": "True", "reason": "DeletionByTaintManager"}
MET = {"status": "True"}
UNREADY = {"status": "False", "reason": "ContainersNotReady"}
READINESS = {
    "ready": (MET, MET),
    "unready": (UNREADY, UNREADY),
    "gated": ({"status": "False", "reason": "ReadinessGatesNotReady"}, MET),
    "unreachable": ({"status": "False"}, MET),
}


def pod(name, states, *, node="gpu-7", install="first", created="2030-01-01T00:00:00Z"):
    """A StatefulSet's pod. `states` has a key of READINESS, and perhaps `deleted` or `evicted`."""
    readiness, *deletion = states.split()
    ready, containers = READINESS[readiness]
    conditions = [{"type": "Ready", **ready}, {"type": "ContainersReady", **containers}]
    owner = {"apiVersion": "apps/v1", "kind": "StatefulSet", "name": name.rpartition("-")[0]}
    sent = {
        "metadata": {
            "name": name,
            "uid": f"{name} of {install}",
            "creationTimestamp": created,
            "ownerReferences": [{**owner, "uid": install}],
            **(DELETED if deletion else {}),
        },
        "spec": {"nodeName": node},
        "status": {"conditions": conditions + [EVICTED] * ("evicted" in deletion)},
    }
    return msgspec.json.decode(msgspec.json.encode(sent), type=Pod)

"""Decides when a pod on an unreachable node may be deleted by force. This module is pure.

Only a pod's kubelet confirms its deletion. On a dead node, a pod therefore stays Terminating and
keeps its name, and neither a StatefulSet nor a Job replaces it. A StatefulSet that finds the name
taken by an earlier install creates none of its later pods either.

The pod's own conditions show that its kubelet is silent, so none of this needs access to nodes.
Callers pass only pods that the job has given up, such as those of agents without a lease.
"""

from __future__ import annotations

from collections.abc import Iterable

from everstep.health.pod_signals import JOB_FINALIZER, Pod, PodMetadata

FENCE_SECONDS = 30.0
"""How long a pod must stay lost. An agent that still reaches etcd has killed its ranks by then, and
has registered again."""


class LostPods:
    """The times since which pods have been lost.

    With `unevicted_seconds`, a pod on an unreachable node is due after that time even if Kubernetes
    has not evicted it.
    """

    def __init__(self, unevicted_seconds: float | None = None) -> None:
        self._unevicted_seconds = unevicted_seconds
        self._since: dict[str, float] = {}

    def due(self, pods: Iterable[Pod], now: float, installed_at: str = "") -> list[Pod]:
        """Return those of the `pods` to delete by force, and forget any pod that is not among them.

        `installed_at` is a past time on the API server's clock, in its format.
        """
        waits = [(pod, self._wait(pod, installed_at)) for pod in pods]
        lost = [(pod, seconds) for pod, seconds in waits if seconds is not None]
        self._since = {pod.metadata.uid: self._since.get(pod.metadata.uid, now) for pod, _ in lost}
        return [pod for pod, seconds in lost if now - self._since[pod.metadata.uid] >= seconds]

    def _wait(self, pod: Pod, installed_at: str) -> float | None:
        grace_ends_at = pod.metadata.deletion_timestamp
        if pod.is_unreachable and self._unevicted_seconds is not None:
            return self._unevicted_seconds
        if grace_ends_at is None:
            return None
        if pod.is_unreachable:
            return FENCE_SECONDS
        if not pod.is_evicted_by_taint:
            return None
        # Kubernetes leaves no mark on a pod that was not ready anyway, and any taint may have
        # evicted it. It may be saving, until its kubelet kills it at the end of the grace period.
        is_overdue = grace_ends_at < installed_at
        return FENCE_SECONDS + (0 if is_overdue else pod.metadata.deletion_grace_period_seconds)


def is_of_earlier_install(pod: Pod, statefulset: PodMetadata) -> bool:
    """Return whether the pod belongs to a deleted StatefulSet, whose name `statefulset` has now."""
    owners = (it for it in pod.metadata.owners if it.name == statefulset.name)
    return any(owner.uid != statefulset.uid for owner in owners)


def how_to_delete(pod: Pod, namespace: str) -> str:
    """Tell a user how to free a lost pod."""
    name = pod.metadata.name
    command = f"kubectl -n {namespace} delete pod {name} --force"
    if JOB_FINALIZER in pod.metadata.finalizers:
        patch = '{"metadata":{"finalizers":null}}'
        command = f"kubectl -n {namespace} patch pod {name} -p '{patch}' && {command}"
    return f"If {pod.node_name} is switched off, run `{command}`."

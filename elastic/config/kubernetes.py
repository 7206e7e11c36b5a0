"""The `kubernetes` section: how the job reacts to the state of its Kubernetes nodes."""

from __future__ import annotations

from typing import Self

from pydantic import model_validator

from everstep.elastic.config.base import Seconds, Settings, Text


class KubernetesConfig(Settings):
    """The signals on which the job drains a Kubernetes node. In patterns, * matches any text.

    A marked node hands over its work if the job can continue without it, and rejoins when the mark
    is removed.
    """

    watch: bool = False
    """Have the leading controller watch the job's Kubernetes nodes. The controller then needs
    permission to list and watch nodes."""
    leave_on_taints: tuple[Text, ...] = (
        "ToBeDeletedByClusterAutoscaler",
        "karpenter.sh/disrupted",
        "aws-node-termination-handler/*",
        "cloud.google.com/impending-node-termination",
    )
    """Keys of the taints that make the job drain a node. `*` matches any text."""
    leave_on_conditions: tuple[Text, ...] = ("KernelDeadlock", "ReadonlyFilesystem")
    """Node conditions that make the job drain a node, such as those of node-problem-detector. `*`
    matches any text."""
    leave_on_labels: tuple[Text, ...] = (
        "dgxc.nvidia.com/nvsentinel-state=quarantined",
        "dgxc.nvidia.com/nvsentinel-state=drain*",
        "dgxc.nvidia.com/nvsentinel-state=remediating",
    )
    """Labels, as `key=value`, that make the job drain a node, such as those of NVSentinel. `*`
    matches any text."""
    leave_when_cordoned: bool = False
    """Drain a node when it is cordoned. This is off by default, because the pods of a cordoned node
    may often keep running."""
    replace_lost_pods_after_seconds: Seconds | None = None
    """Seconds after which the pod of an agent without a lease is deleted by force, if its
    Kubernetes node is unreachable. If null, that happens 30 s after Kubernetes has evicted the pod.
    With this setting, the Helm chart permits the controllers to delete any pod in the namespace.
    The pods of a Job or JobSet need that, and the permission to patch pods, which it gives too."""
    namespace: Text = "default"
    """Namespace of the agents' pods."""
    pods: Text | None = None
    """Label selector of the agents' pods, as `label=value,label=value`."""

    @model_validator(mode="after")
    def _settings_fit_together(self) -> Self:
        if self.replace_lost_pods_after_seconds is not None and self.pods is None:
            raise ValueError(
                "kubernetes.replace_lost_pods_after_seconds needs to know the agents' pods. Set "
                "kubernetes.pods to a selector that matches only those pods."
            )
        return self

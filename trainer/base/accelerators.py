"""Chooses the GPU that a worker uses on its host.

This module does no I/O. A host with a GPU for every device of the cluster runs the workers of all
nodes, as `everstep run` does on one machine. A host with fewer GPUs is one node of the cluster.
Only a command without hooks can run on a host without GPUs.
"""

from __future__ import annotations

from everstep.elastic.config.cluster import ClusterConfig
from everstep.health.events import DeviceId


def absent_gpus(cluster: ClusterConfig, present: int | None) -> int:
    """Return how many of its devices a node does without, if its host has `present` GPUs."""
    if not present or cluster.start_timeout_seconds is None:
        return 0
    return max(0, cluster.devices_per_node - present)


def accelerator_of(device: DeviceId, cluster: ClusterConfig, present: int) -> int | None:
    """Return a device's index among the `present` GPUs of its host, or None for the CPU.

    Raises ValueError if the host has GPUs, but too few for one node, unless the job may start with
    fewer.
    """
    if present == 0:
        return None
    if present >= cluster.devices:
        return (device.node * cluster.devices_per_node + device.index) % present
    if present >= cluster.devices_per_node:
        return device.index
    if absent_gpus(cluster, present) and device.index < present:
        return device.index
    raise ValueError(
        f"This host has {present} GPUs, but cluster.devices_per_node is "
        f"{cluster.devices_per_node}. Lower that setting, or set cluster.start_timeout_seconds "
        "to train without the missing GPUs."
    )

"""Chooses the GPU that a worker uses on its host.

This module does no I/O. A host with a GPU for every device of the cluster runs the workers of all
nodes, as `everstep run` does on one machine. A host with fewer GPUs is one node of the cluster, and
a host without GPUs runs its workers on CPUs.
"""

from __future__ import annotations

from everstep.elastic.config.cluster import ClusterConfig
from everstep.health.events import DeviceId


def accelerator_of(device: DeviceId, cluster: ClusterConfig, present: int) -> int | None:
    """Return a device's index among the `present` GPUs of its host, or None for the CPU.

    Raises ValueError if the host has GPUs, but too few for one node, and workers may not share
    them.
    """
    if present == 0:
        return None
    if present >= cluster.devices or cluster.share_gpus:
        return (device.node * cluster.devices_per_node + device.index) % present
    if present >= cluster.devices_per_node:
        return device.index
    raise ValueError(
        f"This host has {present} GPUs, but cluster.devices_per_node is "
        f"{cluster.devices_per_node}. Lower that setting, or set CUDA_VISIBLE_DEVICES to an empty "
        "string to run on CPUs."
    )

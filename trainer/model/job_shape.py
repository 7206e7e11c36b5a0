"""Derives the planner's inputs (the job shape) from a job's configuration."""

from __future__ import annotations

from dataclasses import replace

from everstep.elastic.planning.job_shape import (
    JobShape,
    ReplicaRange,
)
from everstep.elastic.planning.job_shape import cluster_devices as devices_of
from everstep.health.events import DeviceId
from everstep.ntp.layout.ranges import Range, merged
from everstep.trainer.config.replica_range import why_fixed
from everstep.trainer.config.run import RunConfig
from everstep.trainer.model.megatron_shape import shape_from_flags


def job_shape(config: RunConfig) -> JobShape:
    """Return the planner's inputs: the parallel sizes, the batch size and the steps."""
    return replace(
        shape_from_flags(config), scaling=replica_range(config), left_out=left_out(config)
    )


def left_out(config: RunConfig) -> tuple[Range, ...]:
    """Return the global batches that the job's settings skip."""
    return merged(Range(step, step + 1) for step in config.data.leave_out)


def replica_range(config: RunConfig) -> ReplicaRange:
    """Return the numbers of replicas that the job may have."""
    parallel = config.parallel
    spares = config.cluster.spare_devices
    sizes = parallel.replicas, parallel.min_replicas, parallel.most_replicas
    return ReplicaRange(*sizes, spares, why_fixed(config))


def cluster_devices(config: RunConfig) -> tuple[DeviceId, ...]:
    """Return all GPUs of the cluster in order. GPUs beyond the layout's needs are spares."""
    return devices_of(config.cluster.nodes, config.cluster.devices_per_node)

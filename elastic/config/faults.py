"""The `faults` section: whether faults may be injected into the job."""

from __future__ import annotations

from everstep.elastic.config.base import Settings


class FaultsConfig(Settings):
    """The permissions for fault injection."""

    allowed: bool = False
    """Accept `--faults` in a job that has store.endpoints, and let `everstep inject` and `everstep
    chaos` run without `--yes`. A single-machine run without store.endpoints always accepts
    `--faults`."""
    partitions: bool = False
    """Set up a network in which nodes can be cut off, even if the faults file has no partition.
    This applies to `everstep run` with its private etcd, and needs root."""

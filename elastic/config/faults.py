"""The `faults` section of the configuration: whether failures may be injected on purpose."""

from __future__ import annotations

from everstep.elastic.config.base import Settings


class FaultsConfig(Settings):
    """Who may make a job fail on purpose."""

    allowed: bool = False
    """Take --faults in a job with store.endpoints. A run on one machine, without store.endpoints,
    always does. everstep inject and chaos need no --yes then."""
    partitions: bool = False
    """Give everstep run with its own etcd a network in which nodes can be cut off, also where its
    faults file has no partition. It needs root."""

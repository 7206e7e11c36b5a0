"""Which nodes wait for storage, by their agents' recent reports. This module is pure."""

from __future__ import annotations

import math
from collections.abc import Callable, Set
from typing import Final, NamedTuple

from everstep.elastic.config.health import HealthConfig
from everstep.elastic.protocol.messages import StorageChecked
from everstep.elastic.protocol.topology import Member
from everstep.health.policy import STORAGE_LOOKS, storage_look_seconds

MIN_SECONDS: Final = 5.0
"""The shortest time for which a report is believed."""
FEW: Final = 0.1
"""The largest share of nodes whose own mounts are suspected. Most pipeline stages read no data, so
a server's outage shows on far less than all nodes."""


class NodeWait(NamedTuple):
    """A node's latest `report`, and the times of its first and last."""

    report: StorageChecked
    since: float
    heard_at: float


class StorageWaits:
    """The `nodes` whose storage hangs. Agents repeat that, so a new leader soon knows it too."""

    def __init__(self, needed: Callable[[], Set[int]], limits: HealthConfig) -> None:
        self._needed = needed
        self._valid_seconds = max(MIN_SECONDS, STORAGE_LOOKS * storage_look_seconds(limits))
        self.nodes: dict[int, NodeWait] = {}
        self.moved_at = -math.inf
        """When an agent last said that its ranks make progress all the same."""

    def record(self, report: StorageChecked, now: float) -> None:
        """Record an agent's report."""
        if report.is_moving:
            self.moved_at = now
        known = self.nodes.pop(report.node, None)
        if report.what:
            self.nodes[report.node] = NodeWait(report, known.since if known else now, now)

    def postpone(self, seconds: float) -> None:
        """Believe the reports for longer, because nobody could repeat them for `seconds`."""
        for node, wait in self.nodes.items():
            self.nodes[node] = wait._replace(heard_at=wait.heard_at + seconds)

    def expire(self, now: float) -> None:
        """Forget the reports that were not repeated."""
        oldest = now - self._valid_seconds
        self.nodes = {node: wait for node, wait in self.nodes.items() if wait.heard_at >= oldest}

    @property
    def is_widespread(self) -> bool:
        """Whether storage hangs on so many needed nodes that others would fare no better."""
        if not self.nodes:
            return False
        needed = self._needed()
        hanging = self.nodes.keys() & needed
        # A few stuck threads that hold up no rank may have nothing to do with a dead mount.
        held = sum(bool(self.nodes[node].report.held) for node in hanging)
        return 2 * len(hanging) > len(needed) or held > max(1, FEW * len(needed))

    def held_among(self, workers: Set[Member]) -> list[Member]:
        """Return those of the `workers` that make no progress, and wait for storage."""
        return [it for wait in self.nodes.values() for it in wait.report.held if it in workers]

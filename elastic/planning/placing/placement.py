"""The positions (replica, pipeline stage, TP slot) that a planner has given to workers. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import starmap

from everstep.elastic.protocol.topology import Layout, RankPlacement, ReplicaLayout

Row = tuple[RankPlacement, ...]
"""The workers of one replica, by pipeline stage and TP rank."""


@dataclass(frozen=True, slots=True)
class Placement:
    """The workers of each replica, and the TP ranks that it runs. Dropped replicas are omitted."""

    rows: Mapping[int, Row]
    active: Mapping[int, tuple[int, ...]]

    def layout(self, tp_base: int) -> Layout:
        """Return the layout, for a job whose full replicas have the TP degree `tp_base`."""
        return Layout(tp_base, tuple(starmap(ReplicaLayout, sorted(self.active.items()))))


def stages_in(row: Row) -> int:
    """Return the number of pipeline stages of a replica that has all its workers."""
    return row[-1].coordinate.stage + 1

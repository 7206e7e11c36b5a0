"""The positions (replica, pipeline stage, TP slot) that a planner has given to workers. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.protocol.plan import Alternative
from everstep.elastic.protocol.topology import RankPlacement
from everstep.ntp.layout.geometry import (
    ParallelLayout,
    ReplicaLayout,
    ShardMap,
    full_layout,
    with_active,
)

Row = tuple[RankPlacement, ...]
"""The workers of one replica, by pipeline stage and TP rank."""


@dataclass(frozen=True, slots=True)
class Placement:
    """The workers of each replica once TP degrees are decided. Dropped replicas are omitted.

    For each replica that lacked a worker, `active` lists the TP ranks that it will run. `arrivals`
    lists the workers that get a new rank. `departures` lists the workers that give up their old
    rank while they still hold its shards.
    """

    rows: Mapping[int, Row]
    active: Mapping[int, tuple[int, ...]]
    arrivals: Sequence[RankPlacement]
    departures: Sequence[RankPlacement]


@dataclass(frozen=True, slots=True)
class Choice:
    """The planner's assignment of workers to ranks, and the alternatives that it rejected.

    `remark` is extra text for the explanation of the plan.
    """

    placement: Placement
    alternatives: tuple[Alternative, ...]
    remark: str = ""


def stages_in(row: Row) -> int:
    """Return the number of pipeline stages of a replica that has all its workers."""
    return row[-1].coordinate.stage + 1


def layout_of(
    shape: JobShape, source: ParallelLayout | None, placement: Placement
) -> ParallelLayout:
    """Decide which shards each TP rank of `placement` owns, moving as little as possible.

    `source` is the previous parallel layout, if there is one.
    """
    known = {replica.replica: replica for replica in source.replicas} if source else {}
    template: Mapping[int, ReplicaLayout] = {}
    if not placement.rows.keys() <= known.keys():
        full = full_layout(shape.counts, shape.tensor, shape.most_replicas)
        template = {replica.replica: replica for replica in full.replicas}
    # Replicas that had the same layout and lose the same slot share their new layout too.
    shards: dict[tuple[int, tuple[int, ...]], ShardMap] = {}
    replicas: list[ReplicaLayout] = []
    for number in sorted(placement.rows):
        layout = known.get(number) or template[number]
        active = placement.active.get(number, layout.active)
        if active != layout.active:
            key = id(layout.shards), active
            if key not in shards:
                shards[key] = with_active(layout, active).shards
            layout = ReplicaLayout(number, active, shards[key])
        replicas.append(layout)
    return ParallelLayout(shape.tensor, tuple(replicas))

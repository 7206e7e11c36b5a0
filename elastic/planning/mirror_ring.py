"""The ring in which the ranks of an EP group back up (mirror) each other's experts. Pure.

The ring (`ntp.layout.expert_parallel`) is the same in all stages and for the whole run, so it is
chosen from the preferred GPUs. A few strides are tried. The best stride has the fewest neighbors
that share a node, and then the fewest ranks that would become such neighbors if the rank between
them were lost. Ties go to the longest stride, because adjacent nodes may share a rack.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from everstep.elastic.planning.job_shape import JobShape, home_devices
from everstep.health.events import DeviceId
from everstep.ntp.layout.expert_parallel import EpGroups
from everstep.ntp.layout.groups import Coordinate

MOST_TURNS = 8
"""The most passes that the ring of expert backups may make over the replicas of an expert-parallel
group. The fewest is 2."""


def with_best_mirror_ring(shape: JobShape, devices: Sequence[DeviceId]) -> JobShape:
    """Return the `JobShape` with the best ring of expert backups (mirrors) for these GPUs.

    A job whose experts have no backups is unchanged.
    """
    if (ep_groups := shape.ep_groups) is None or not ep_groups.mirrors:
        return shape
    homes = home_devices(shape, devices)
    strides = {-(-ep_groups.size // turns) for turns in range(2, MOST_TURNS + 1)}
    best = min(
        (replace(ep_groups, stride=stride) for stride in sorted(strides, reverse=True)),
        key=lambda candidate: on_one_node(candidate, homes),
    )
    return replace(shape, ep_groups=best)


def on_one_node(ep_groups: EpGroups, homes: Mapping[Coordinate, DeviceId]) -> tuple[int, int]:
    """Count the EP ranks that share a node with their predecessor in the ring of expert backups.

    The second count is for the predecessor's predecessor. The job must have a single EP group.
    """
    ring = ep_groups.ring({place.slot_ref for place in homes})
    now = after_loss = 0
    for stage in {place.stage for place in homes}.difference(ep_groups.dense_stages):
        nodes = [homes[Coordinate(replica, stage, slot)].node for replica, slot in ring]
        for number, node in enumerate(nodes):
            now += node == nodes[number - 1]
            after_loss += node == nodes[number - 2]
    return now, after_loss

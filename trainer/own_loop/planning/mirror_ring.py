"""The choice of which expert-parallel rank backs up the experts of which other rank. Pure.

The ranks form a ring, in which neighbors back up each other's experts
(`ntp.layout.expert_parallel`). The ring is the same in all pipeline stages and for the whole run,
so it is chosen from the ranks' default GPUs.

The ring visits the ranks with a fixed stride, and a few strides are tried. The best stride puts the
fewest pairs of neighbors on the same node. The next criterion is the number of such pairs that the
loss of a rank would create. Remaining ties go to the longest stride, because adjacent nodes may
share a rack.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from everstep.elastic.planning.job_shape import JobShape, preferred_devices
from everstep.health.events import DeviceId
from everstep.ntp.layout.expert_parallel import EpGroups
from everstep.ntp.layout.groups import Coordinate

MAX_TURNS = 8
"""The most passes that the ring of expert backups may make over the replicas of an expert-parallel
group. The fewest is 2."""


def with_best_mirror_ring(shape: JobShape, devices: Sequence[DeviceId]) -> JobShape:
    """Return the `JobShape` with the best ring of expert backups (mirrors) for these GPUs.

    A job whose experts have no backups is unchanged.
    """
    if (ep_groups := shape.ep_groups) is None or not ep_groups.mirrors:
        return shape
    preferred = preferred_devices(shape, devices)
    strides = {-(-ep_groups.size // turns) for turns in range(2, MAX_TURNS + 1)}
    best = min(
        (replace(ep_groups, stride=stride) for stride in sorted(strides, reverse=True)),
        key=lambda candidate: on_one_node(candidate, preferred),
    )
    return replace(shape, ep_groups=best)


def on_one_node(ep_groups: EpGroups, preferred: Mapping[Coordinate, DeviceId]) -> tuple[int, int]:
    """Count the pairs of ranks that would back up each other's experts on the same node.

    The ranks form a ring, in which neighbors back up each other's experts. The first count is for
    direct neighbors. The second is for ranks two apart, which become neighbors if the rank between
    them is lost. The job must have a single expert-parallel group.
    """
    ring = ep_groups.ring({place.slot_ref for place in preferred})
    now = after_loss = 0
    for stage in {place.stage for place in preferred}.difference(ep_groups.dense_stages):
        nodes = [preferred[Coordinate(replica, stage, slot)].node for replica, slot in ring]
        for number, node in enumerate(nodes):
            now += node == nodes[number - 1]
            after_loss += node == nodes[number - 2]
    return now, after_loss

"""The order in which the slots of a team mirror each other's experts
(`ntp.layout.expert_parallel`). Pure.

The order is the same in all stages and for the whole run, so it is chosen by the home devices. A
few strides are tried. The best one has fewest neighbours on one node, and then fewest of those who
become neighbours when the slot between them is lost. Among equals it is the longest, as nodes next
to each other may share a rack.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from everstep.elastic.planning.job_shape import JobShape, home_devices
from everstep.health.events import DeviceId
from everstep.ntp.layout.expert_parallel import EpGroups
from everstep.ntp.layout.groups import Coordinate

MOST_TURNS = 8
"""The ring passes along the team in 2 to so many strides."""


def with_mirrors_apart(shape: JobShape, devices: Sequence[DeviceId]) -> JobShape:
    """The job with the best ring for these devices, if it has mirrors of experts."""
    if (ep_groups := shape.ep_groups) is None or not ep_groups.mirrors:
        return shape
    homes = home_devices(shape, devices)
    strides = {-(-ep_groups.size // turns) for turns in range(2, MOST_TURNS + 1)}
    best = min(
        (replace(ep_groups, stride=stride) for stride in sorted(strides, reverse=True)),
        key=lambda each: on_one_node(each, homes),
    )
    return replace(shape, ep_groups=best)


def on_one_node(ep_groups: EpGroups, homes: Mapping[Coordinate, DeviceId]) -> tuple[int, int]:
    """In a job of one team: how many places with experts are on the node of the one before them in
    the ring, and how many on that of the one before that."""
    ring = ep_groups.ring({place.slot_ref for place in homes})
    now = after_loss = 0
    for stage in {place.stage for place in homes}.difference(ep_groups.dense_stages):
        nodes = [homes[Coordinate(replica, stage, slot)].node for replica, slot in ring]
        for number, node in enumerate(nodes):
            now += node == nodes[number - 1]
            after_loss += node == nodes[number - 2]
    return now, after_loss

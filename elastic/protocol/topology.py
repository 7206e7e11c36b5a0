"""The identities of worker processes, and their positions in the parallel layout.

These types are named tuples because each plan of a large job hashes and compares tens of thousands
of them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import NamedTuple

from everstep.health.events import DeviceId
from everstep.ntp.layout.coordinate import Coordinate

INCARNATIONS_PER_LIFE = 1_000_000
"""The number of worker process numbers (incarnations) that are reserved for each start of an agent.
"""


class Member(NamedTuple):
    """The identity of a worker process: its GPU, and a number that no other process on it gets."""

    device: DeviceId
    incarnation: int

    @property
    def life(self) -> int:
        """How many times the node's agent had registered when it started this worker."""
        return (self.incarnation - 1) // INCARNATIONS_PER_LIFE + 1

    @property
    def log_name(self) -> str:
        """The name of the worker's log file in its node's log directory."""
        return f"node{self.device.node}-{self.device.index}.{self.incarnation}.log"

    def __str__(self) -> str:
        return f"{self.device}#{self.incarnation}"


class RankPlacement(NamedTuple):
    """A worker process and its position (replica, pipeline stage, TP slot).

    The worker's rank is the index of its assignment in `Plan.placement`.
    """

    coordinate: Coordinate
    member: Member


class ReplicaLayout(NamedTuple):
    """The TP slots of a replica that have a worker, in ascending order."""

    replica: int
    active: tuple[int, ...]

    @property
    def degree(self) -> int:
        """The replica's TP degree."""
        return len(self.active)


class Layout(NamedTuple):
    """The replicas that train, sorted by their numbers, which may have gaps."""

    tp_base: int
    """The TP degree of a replica that has all its GPUs."""
    replicas: tuple[ReplicaLayout, ...]

    def replica(self, number: int) -> ReplicaLayout:
        """Return the layout of replica `number`. Raises ValueError if there is no such replica."""
        index = bisect_left(self.replicas, number, key=attrgetter("replica"))
        if index < len(self.replicas) and self.replicas[index].replica == number:
            return self.replicas[index]
        numbers = [replica.replica for replica in self.replicas]
        raise ValueError(f"There is no replica {number}. The replicas are {numbers}.")


Places = Mapping[Coordinate, Member]
"""The worker at each position (replica, pipeline stage, TP rank)."""


def changed_coordinates(
    before: Mapping[int, Sequence[RankPlacement]], after: Mapping[int, Sequence[RankPlacement]]
) -> tuple[Places, Places]:
    """Compare two worker placements, and return the old and the new workers where they differ.

    Both results map a position (replica, pipeline stage, TP rank) to its worker.
    """
    old: dict[Coordinate, Member] = {}
    new: dict[Coordinate, Member] = {}
    for replica in {**before, **after}:
        row = before.get(replica, ())
        now = after.get(replica, ())
        if row != now:
            # An unchanged assignment is usually the same object, and identity is faster to compare.
            after_ids = set(map(id, now))
            were = dict([assignment for assignment in row if id(assignment) not in after_ids])
            are: Places = {}
            if len(now) > len(row) - len(were):
                before_ids = set(map(id, row))
                are = dict([assignment for assignment in now if id(assignment) not in before_ids])
            old |= {place: member for place, member in were.items() if are.get(place) != member}
            new |= {place: member for place, member in are.items() if were.get(place) != member}
    return old, new

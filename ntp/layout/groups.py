"""Derives the process groups of a rank from a layout, in creation order.

Creating a communicator is a collective operation, so every rank must create the same groups in the
same order. This module fixes that order:

1. The world, and the reshard group if there are donors (see below).
2. One group per pipeline stage, in which gradients are summed and shards are transferred.
3. A tensor-parallel group per replica and stage, even if it has a single member.
4. A pipeline group per replica and TP slot.
5. An expert-parallel group per stage, if the job has them (`ntp.layout.expert_parallel`).
6. Per slot and stage, the data-parallel group of an optimizer instance, and the group of the
   replicas that hold the same shard in all instances (`ntp.layout.roles`).
7. The data-parallel groups of the experts.

With one pipeline stage, the stage and pipeline groups are omitted. So is any data-parallel group
with a single member.

A *donor* is a worker that has no position in the new layout but holds state that others need.
Donors are ranked after the world. They are only in the reshard group (RESHARD), which contains
everyone who takes part in the layout change. Without donors, the world serves as the reshard group.

World ranks are ordered by replica, then stage, then slot. Within a stage, a rank is an index into
`layout.slots()`.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum
from operator import itemgetter
from typing import NamedTuple

from everstep.ntp.layout.expert_parallel import EpGroups, ExpertMap, together
from everstep.ntp.layout.geometry import ParallelLayout, SlotRef
from everstep.ntp.layout.roles import Holders, Roles


class GroupAxis(StrEnum):
    """The kind of a process group, such as tensor-parallel or pipeline-parallel.

    RESHARD is the group that transfers shards when the layout changes. HOME is the data-parallel
    group of the ranks that hold the same optimizer shard.
    """

    WORLD = "world"
    RESHARD = "meeting"
    STAGE = "stage"
    TENSOR = "tensor"
    PIPELINE = "pipeline"
    INSTANCE = "instance"
    HOME = "home"
    EP_GROUP = "team"
    EXPERT_HOME = "expert home"


GroupKey = tuple[GroupAxis, tuple[int, ...]]
"""The kind and index that identify a process group."""


@dataclass(frozen=True, slots=True)
class GroupSpec:
    """One process group. Raises ValueError if `ranks` is empty or has duplicates."""

    axis: GroupAxis
    index: tuple[int, ...]
    """The index among groups of the same kind: () for WORLD and RESHARD (the reshard group),
    (stage,) for STAGE, (replica, stage) for TENSOR, (replica, TP rank) for PIPELINE, (EP group,
    stage) for EP_GROUP, and (stage, TP rank, first replica) for the data-parallel groups."""
    ranks: tuple[int, ...]

    def __post_init__(self) -> None:
        if not self.ranks or len(set(self.ranks)) < len(self.ranks) or min(self.ranks) < 0:
            raise ValueError(
                f"The ranks {self.ranks} of group {self.axis} {self.index} must be one or more "
                "distinct, non-negative numbers."
            )


class Coordinate(NamedTuple):
    """The position of a rank: its data-parallel replica, pipeline stage and TP slot."""

    replica: int
    stage: int
    slot: int

    @property
    def slot_ref(self) -> SlotRef:
        """This rank's data-parallel replica and TP rank, without its pipeline stage."""
        return SlotRef(self.replica, self.slot)

    def __str__(self) -> str:
        stage = f" stage {self.stage}" if self.stage else ""
        return f"replica {self.replica}{stage} slot {self.slot}"


def groups_of(
    rank: int,
    layout: ParallelLayout,
    stages: int,
    donors: int = 0,
    ep_groups: EpGroups | None = None,
    holders: Holders = (),
) -> tuple[GroupSpec, ...]:
    """Return the process groups of `rank`, in the creation order that the module docstring gives.

    Raises ValueError if there is no such rank.
    """
    # A replica's ranks: those of its first stage, then those of the next, and so on.
    begins: dict[int, int] = {}
    world = 0
    for replica in layout.replicas:
        begins[replica.replica] = world
        world += replica.degree * stages
    if not 0 <= rank < world + donors:
        raise ValueError(f"Rank {rank} is not one of 0..{world + donors - 1}.")
    reshard = [GroupSpec(GroupAxis.RESHARD, (), tuple(range(world + donors)))] if donors else []
    if rank >= world:
        return tuple(reshard)
    number, begin = max((item for item in begins.items() if item[1] <= rank), key=itemgetter(1))
    mine = layout.replica(number)
    stage, position = divmod(rank - begin, mine.degree)
    slot = mine.active[position]

    groups = [GroupSpec(GroupAxis.WORLD, (), tuple(range(world))), *reshard]
    if stages > 1:
        ranks = tuple(
            begins[replica.replica] + stage * replica.degree + at
            for replica in layout.replicas
            for at in range(replica.degree)
        )
        groups.append(GroupSpec(GroupAxis.STAGE, (stage,), ranks))
    first = begin + stage * mine.degree
    ranks = tuple(range(first, first + mine.degree))
    groups.append(GroupSpec(GroupAxis.TENSOR, (number, stage), ranks))
    if stages > 1:
        ranks = tuple(range(begin + position, begin + stages * mine.degree, mine.degree))
        groups.append(GroupSpec(GroupAxis.PIPELINE, (number, slot), ranks))

    def ranks_of(slots: Iterable[SlotRef]) -> tuple[int, ...]:
        return tuple(
            begins[number] + stage * member.degree + member.active.index(slot)
            for number, slot in slots
            for member in (layout.replica(number),)
        )

    if ep_groups is not None:
        ep_group = number // ep_groups.size
        mates = together(layout.replicas, ep_groups.size)[ep_group]
        ranks = ranks_of(
            SlotRef(member.replica, slot) for member in mates for slot in member.active
        )
        groups.append(GroupSpec(GroupAxis.EP_GROUP, (ep_group, stage), ranks))
    roles = Roles.of(layout, holders)
    for axis, replicas in (
        (GroupAxis.INSTANCE, roles.instance_of(number)),
        (GroupAxis.HOME, roles.copies_of(number)),
    ):
        if len(replicas) > 1:
            ranks = ranks_of(SlotRef(member, slot) for member in replicas)
            groups.append(GroupSpec(axis, (stage, slot, replicas[0]), ranks))
    if ep_groups is not None and ep_groups.atoms:
        experts = ExpertMap(ep_groups, layout)
        own = experts.held[SlotRef(number, slot)][0]
        copies = Roles.of(experts.layout).copies_of(own.replica)
        if len(copies) > 1:
            members = {SlotRef(other, own.slot) for other in copies}
            slots = sorted(ref for ref, held in experts.held.items() if held[0] in members)
            index = stage, own.slot, copies[0]
            groups.append(GroupSpec(GroupAxis.EXPERT_HOME, index, ranks_of(slots)))
    return tuple(groups)

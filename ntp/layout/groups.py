"""Layout -> the process groups of a rank, in order.

Creating communicators is collective, so every rank must make the same groups in the same order.
This module fixes that order as data: the world; one group per pipeline stage, in which gradients
are summed and shards travel; per replica a tensor-parallel group in each stage, also when it has a
single member, and a pipeline group per slot; then, per slot and stage, the replicas of an optimizer
instance, and those that hold the same shard in all instances (`ntp.layout.roles`). With one stage
the world is the stage and nothing is in a pipeline, so those groups are left out, as is a
data-parallel group of one, which has nobody to reduce with.

Where there are teams (`ntp.layout.expert_parallel`), each has a group in each stage, which comes
before the data-parallel groups; and the data-parallel groups of its experts come last.

Now and then a worker that has no place any more holds what others need: a *donor*. Its rank follows
those of the world, and it is only in the meeting, a group of all that take part in the change of
layout; without donors that is the world itself.

Ranks of the world go by replica, then stage, then slot; within a stage a rank is a position in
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
    """What the members of a group have in common."""

    WORLD = "world"
    MEETING = "meeting"
    STAGE = "stage"
    TENSOR = "tensor"
    PIPELINE = "pipeline"
    INSTANCE = "instance"
    HOME = "home"
    EP_GROUP = "team"
    EXPERT_HOME = "expert home"


GroupKey = tuple[GroupAxis, tuple[int, ...]]
"""Axis and index of a group."""


@dataclass(frozen=True, slots=True)
class GroupSpec:
    """One process group.

    `index`: () for WORLD and MEETING, (stage,) for STAGE, (replica, stage) for TENSOR,
    (replica, slot) for PIPELINE, (team, stage) for TEAM, (stage, slot, first replica) for the
    data-parallel groups. Raises ValueError unless `ranks` are one or more, and distinct.
    """

    axis: GroupAxis
    index: tuple[int, ...]
    ranks: tuple[int, ...]

    def __post_init__(self) -> None:
        if not self.ranks or len(set(self.ranks)) < len(self.ranks) or min(self.ranks) < 0:
            raise ValueError(
                f"ranks {self.ranks} of group {self.axis} {self.index} must be one or more, "
                "from 0, and distinct"
            )


class Coordinate(NamedTuple):
    """A place in the grid of replicas, pipeline stages and tensor-parallel slots."""

    replica: int
    stage: int
    slot: int

    @property
    def slot_ref(self) -> SlotRef:
        """The place without its stage, as the geometry of one stage names it."""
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
    """The groups that `rank` is in, in creation order; see the module's docstring.

    Raises ValueError if there is no such rank.
    """
    # A replica's ranks: those of its first stage, then those of the next, and so on.
    begins: dict[int, int] = {}
    world = 0
    for replica in layout.replicas:
        begins[replica.replica] = world
        world += replica.degree * stages
    if not 0 <= rank < world + donors:
        raise ValueError(f"rank {rank} is not one of 0..{world + donors - 1}")
    meeting = [GroupSpec(GroupAxis.MEETING, (), tuple(range(world + donors)))] if donors else []
    if rank >= world:
        return tuple(meeting)
    number, begin = max((each for each in begins.items() if each[1] <= rank), key=itemgetter(1))
    mine = layout.replica(number)
    stage, position = divmod(rank - begin, mine.degree)
    slot = mine.active[position]

    groups = [GroupSpec(GroupAxis.WORLD, (), tuple(range(world))), *meeting]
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
            begins[number] + stage * each.degree + each.active.index(slot)
            for number, slot in slots
            for each in (layout.replica(number),)
        )

    if ep_groups is not None:
        ep_group = number // ep_groups.size
        mates = together(layout.replicas, ep_groups.size)[ep_group]
        ranks = ranks_of(SlotRef(each.replica, slot) for each in mates for slot in each.active)
        groups.append(GroupSpec(GroupAxis.EP_GROUP, (ep_group, stage), ranks))
    roles = Roles.of(layout, holders)
    for axis, replicas in (
        (GroupAxis.INSTANCE, roles.instance_of(number)),
        (GroupAxis.HOME, roles.copies_of(number)),
    ):
        if len(replicas) > 1:
            ranks = ranks_of(SlotRef(each, slot) for each in replicas)
            groups.append(GroupSpec(axis, (stage, slot, replicas[0]), ranks))
    if ep_groups is not None and ep_groups.atoms:
        experts = ExpertMap(ep_groups, layout)
        own = experts.held[SlotRef(number, slot)][0]
        alike = Roles.of(experts.layout).copies_of(own.replica)
        if len(alike) > 1:
            members = {SlotRef(each, own.slot) for each in alike}
            slots = sorted(ref for ref, held in experts.held.items() if held[0] in members)
            index = stage, own.slot, alike[0]
            groups.append(GroupSpec(GroupAxis.EXPERT_HOME, index, ranks_of(slots)))
    return tuple(groups)

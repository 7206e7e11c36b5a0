"""Teams: replicas that exchange tokens within a step. Without them each replica is on its own.

*Sequences.* Consecutive replicas of a team form a *context group*. They compute the same samples,
each some positions of them (`EpGroups.positions`). Nothing of that is state: after a loss the
others cut the sequence anew.

*Experts* leave the replicas' layout, and have one of their own in which teams take the place of
replicas, and *team slots* that of slots. So they are adopted, summed over teams and saved by the
code that does this for other atoms. A team slot is active if its slot is, so this layout follows
from the other one, and is in no plan or checkpoint.

*Mirrors.* With one team there would be one copy of each expert. Then its active slots form a ring,
and each also holds the state of the one before it. A loss closes the ring, so that every slot still
keeps one mirror and little moves. Its order keeps neighbours on different nodes
(`elastic.planning.mirror_ring`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, groupby

from everstep.ntp.layout.atoms import EXPERT, AtomCounts, Axis
from everstep.ntp.layout.geometry import (
    ParallelLayout,
    ReplicaLayout,
    ShardMap,
    SlotRef,
    full_layout,
    with_active,
)
from everstep.ntp.layout.ranges import Range, merged


@dataclass(frozen=True, slots=True)
class EpGroups:
    """How a job's `replicas` work together: `size` are a team, and `context` share sequences.

    A team owns `atoms` of `axis`; 0: experts, if there are any, stay with their replica. Each has
    so many `mirrors`. `speeds` are those of a replica by its degree, in any unit. `dense_stages`
    have no experts. Neighbours in the `ring` are `stride` replicas apart.
    """

    replicas: int
    size: int
    context: int = 1
    axis: Axis = EXPERT
    atoms: int = 0
    mirrors: int = 0
    speeds: tuple[int, ...] = ()
    dense_stages: tuple[int, ...] = ()
    stride: int = 2

    def ring(self, slots: Iterable[SlotRef]) -> list[SlotRef]:
        """These slots of a team, each behind the one that it mirrors."""
        return sorted(slots, key=lambda ref: (ref.slot, ref.replica % self.stride, ref.replica))

    def positions(self, group: Sequence[ReplicaLayout], length: int) -> list[tuple[Range, ...]]:
        """The positions of a sequence that each replica of a context group computes, ascending.

        Their numbers follow the speeds. Later positions see more keys, so each replica has a run
        from the front and the one opposite from the back (zigzag: Brandon et al. 2023, "Striped
        attention", has the problem; Llama 3, section 3.3.2, this cut).
        """
        ends = list(accumulate(self.speeds[each.degree] for each in group))
        spare = length - len(group)
        bounds = [
            0,
            *(n + (spare * end + ends[-1] // 2) // ends[-1] for n, end in enumerate(ends, 1)),
        ]
        front, back = [-(-each // 2) for each in bounds], [length - each // 2 for each in bounds]
        runs = (((front[n], front[n + 1]), (back[n + 1], back[n])) for n in range(len(group)))
        return [merged(Range(a, b) for a, b in both if a < b) for both in runs]


def together(replicas: Sequence[ReplicaLayout], size: int) -> dict[int, tuple[ReplicaLayout, ...]]:
    """The teams, or context groups, of so many replicas at full strength, by their numbers."""
    return {n: tuple(some) for n, some in groupby(replicas, lambda each: each.replica // size)}


class ExpertMap:
    """Where the experts of `ep_groups` are, in each stage, if the replicas have the layout `dense`.

    `layout` is that of teams and team slots. `held` has, for each slot of a replica, the team slots
    whose state it holds: its own, and then those that it mirrors.
    """

    def __init__(self, ep_groups: EpGroups, dense: ParallelLayout) -> None:
        self.ep_groups, self.axis, base = ep_groups, ep_groups.axis, dense.tp_base
        counts = AtomCounts.by_axis({ep_groups.axis: ep_groups.atoms})
        (full,) = full_layout(counts, ep_groups.size * base, 1).replicas
        shards: dict[tuple[int, ...], ShardMap] = {}
        layouts = []
        held: dict[SlotRef, tuple[SlotRef, ...]] = {}
        for ep_group, replicas in together(dense.replicas, ep_groups.size).items():
            own = {
                SlotRef(each.replica, slot): SlotRef(
                    ep_group, each.replica % ep_groups.size * base + slot
                )
                for each in replicas
                for slot in each.active
            }
            active = tuple(each.slot for each in own.values())
            if active not in shards:
                shards[active] = with_active(full, active).shards
            layouts.append(ReplicaLayout(ep_group, active, shards[active]))
            ring = ep_groups.ring(own)
            copies = range(min(1 + ep_groups.mirrors, len(ring)))
            held |= {ref: tuple(own[ring[n - k]] for k in copies) for n, ref in enumerate(ring)}
        self.layout = ParallelLayout(ep_groups.size * base, tuple(layouts))
        self.held: Mapping[SlotRef, tuple[SlotRef, ...]] = held
        self._shards = {each.replica: each.shards.axes[0] for each in layouts}

    def atoms(self, ep_rank: SlotRef) -> tuple[Range, ...]:
        """Those of a team slot, in storage order."""
        return self._shards[ep_rank.replica].owned[ep_rank.slot]

    def is_first(self, ref: SlotRef) -> bool:
        """Whether a slot is in the first team, which counts where one copy is wanted."""
        return self.held[ref][0].replica == self.layout.replicas[0].replica

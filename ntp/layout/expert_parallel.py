"""Expert-parallel (EP) groups: sets of replicas that exchange tokens within a step.

Without EP groups, each replica computes its part of a step alone.

*Sequences.* Consecutive replicas of an EP group form a context-parallel (CP) group. They compute
the same samples, each at different positions (`EpGroups.positions`). This split is not state, so
after a failure the remaining replicas split the sequence again.

*Experts* are not part of the replicas' layout. They have their own layout, in which EP groups act
as replicas and EP ranks act as TP slots. The code that adopts, reduces and saves other sharding
units (atoms) therefore handles experts too. An EP rank is active if its slot is, so the expert
layout follows from the dense one, and is not stored in plans or checkpoints.

*Mirrors.* With a single EP group there would be only one copy of each expert. The active slots then
form a ring, in which each slot also holds the state of its predecessor. After a failure the ring
closes, so every slot still keeps one mirror and little state moves. The order of the ring keeps
neighbors on different nodes (`trainer.own_loop.planning.mirror_ring`).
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
    """The division of a job's replicas into expert-parallel and context-parallel groups."""

    replicas: int
    size: int
    """The number of replicas in an EP group."""
    context: int = 1
    """The number of replicas in a CP group."""
    axis: Axis = EXPERT
    atoms: int = 0
    """The number of expert sharding units (atoms of `axis`) that an EP group owns. With 0, experts
    are not spread across replicas."""
    mirrors: int = 0
    """The number of mirrors (backup copies) of each expert."""
    speeds: tuple[int, ...] = ()
    """The speed of a replica at each TP degree, in any unit."""
    dense_stages: tuple[int, ...] = ()
    """The pipeline stages without experts."""
    stride: int = 2
    """The distance, in replicas, between an expert's owner and its backup copy (see `ring`)."""

    def ring(self, slots: Iterable[SlotRef]) -> list[SlotRef]:
        """Sort an EP group's ranks into a ring, where each backs up its predecessor's experts."""
        return sorted(slots, key=lambda ref: (ref.slot, ref.replica % self.stride, ref.replica))

    def positions(self, group: Sequence[ReplicaLayout], length: int) -> list[tuple[Range, ...]]:
        """Return the sequence positions that each replica of a CP group computes, ascending.

        The number of positions is proportional to a replica's speed. Later positions attend to more
        keys, so each replica gets one range from the front and the opposite range from the back.
        Brandon et al. 2023, "Striped attention", describe the imbalance, and Llama 3, section
        3.3.2, this zigzag split.
        """
        ends = list(accumulate(self.speeds[replica.degree] for replica in group))
        spare = length - len(group)
        bounds = [
            0,
            *(n + (spare * end + ends[-1] // 2) // ends[-1] for n, end in enumerate(ends, 1)),
        ]
        front = [-(-bound // 2) for bound in bounds]
        back = [length - bound // 2 for bound in bounds]
        runs = (((front[n], front[n + 1]), (back[n + 1], back[n])) for n in range(len(group)))
        return [merged(Range(a, b) for a, b in both if a < b) for both in runs]


def together(replicas: Sequence[ReplicaLayout], size: int) -> dict[int, tuple[ReplicaLayout, ...]]:
    """Group the replicas (one TP x PP grid each) that do expert or context parallelism together.

    The result maps each group's number to `size` consecutive replicas, or fewer if some were lost.
    """
    return {
        n: tuple(members)
        for n, members in groupby(replicas, lambda replica: replica.replica // size)
    }


class ExpertMap:
    """The assignment of experts to the ranks of a pipeline stage.

    `dense` is the layout of the non-expert parameters. `layout` says which experts each rank of
    each expert-parallel (EP) group owns. `held` lists, for each GPU, the EP ranks whose experts it
    stores: first its own EP rank, and then any for which it keeps a backup.
    """

    def __init__(self, ep_groups: EpGroups, dense: ParallelLayout) -> None:
        self.ep_groups = ep_groups
        self.axis = ep_groups.axis
        base = dense.tp_base
        counts = AtomCounts.by_axis({ep_groups.axis: ep_groups.atoms})
        (full,) = full_layout(counts, ep_groups.size * base, 1).replicas
        shards: dict[tuple[int, ...], ShardMap] = {}
        layouts = []
        held: dict[SlotRef, tuple[SlotRef, ...]] = {}
        for ep_group, replicas in together(dense.replicas, ep_groups.size).items():
            own = {
                SlotRef(replica.replica, slot): SlotRef(
                    ep_group, replica.replica % ep_groups.size * base + slot
                )
                for replica in replicas
                for slot in replica.active
            }
            active = tuple(ep_rank.slot for ep_rank in own.values())
            if active not in shards:
                shards[active] = with_active(full, active).shards
            layouts.append(ReplicaLayout(ep_group, active, shards[active]))
            ring = ep_groups.ring(own)
            copies = range(min(1 + ep_groups.mirrors, len(ring)))
            held |= {ref: tuple(own[ring[n - k]] for k in copies) for n, ref in enumerate(ring)}
        self.layout = ParallelLayout(ep_groups.size * base, tuple(layouts))
        self.held: Mapping[SlotRef, tuple[SlotRef, ...]] = held
        self._shards = {group.replica: group.shards.axes[0] for group in layouts}

    def atoms(self, ep_rank: SlotRef) -> tuple[Range, ...]:
        """Return the experts, or expert blocks, that an EP rank owns, in storage order."""
        return self._shards[ep_rank.replica].owned[ep_rank.slot]

    def is_first(self, ref: SlotRef) -> bool:
        """Return whether the rank `ref` belongs to the first expert-parallel group.

        All groups hold the same experts, so work that is needed only once is left to the first.
        """
        return self.held[ref][0].replica == self.layout.replicas[0].replica

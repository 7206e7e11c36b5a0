"""The forming of reduced-TP replicas from the workers that full-TP replicas do not use. Pure.

A group of replicas that cannot run at full TP may continue at a reduced TP degree, and is then
called a *guest*. Guests hold no state, so any worker can take any position, but workers stay where
they are if they can. A TP group takes its workers from one *pool*, which is the whole cluster, or
one node if `cluster.tensor_across_nodes` is off. `allot` only counts workers, so that many choices
can be compared. `place` assigns the workers for one choice.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from itertools import product

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.megatron.full_replicas import rules_of
from everstep.elastic.planning.megatron.guest_costs import GuestSize
from everstep.elastic.planning.placement import Row
from everstep.elastic.protocol.topology import Assignment, Member
from everstep.ntp.layout.groups import Coordinate


class Sharing(Enum):
    """The strategies for dividing the free workers among several groups of reduced-TP replicas."""

    IN_PLACE = auto()
    """Each reduced-TP guest replica leaves as many workers for the later guests as have survived in
    those guests' own replicas."""
    EVENLY = auto()
    """The workers are divided evenly among the fewest reduced-TP guest replicas that can take them
    all."""
    BEST_FIRST = auto()


@dataclass(frozen=True, slots=True)
class Allotment:
    """A reservation of workers for a group of reduced-TP replicas, before ranks are assigned.

    `pools` says where each replica and pipeline stage gets its workers: from a certain node, or
    from the whole cluster.
    """

    size: GuestSize
    replicas: tuple[int, ...]
    pools: Mapping[tuple[int, int], int]


class Leftovers:
    """The workers that the full-TP replicas leave unused, and that can form reduced-TP replicas.

    `free` has all of these workers. `survivors` has the positions of those that remain from
    replicas that cannot run at full TP.
    """

    def __init__(
        self, shape: JobShape, free: Collection[Member], survivors: Collection[Assignment]
    ) -> None:
        self._shape, self._free = shape, free
        self._pools = Counter(map(self._pool, free))
        self._rows: defaultdict[int, list[Assignment]] = defaultdict(list)
        for assignment in sorted(survivors):
            self._rows[assignment.coordinate.replica].append(assignment)

    def can_make(self, size: GuestSize) -> bool:
        """Return whether the workers suffice for a group of reduced-TP replicas of this size."""
        return self._is_possible(size, Counter(self._pools.values()))

    def allot(
        self, groups: Collection[int], sizes: Sequence[GuestSize], sharing: Sharing
    ) -> list[Allotment]:
        """Reserve workers so that each group of replicas in `groups` runs at a reduced TP degree.

        `sizes` lists the allowed (replica count, TP degree) pairs. Each group gets the first pair
        for which there are enough workers.
        """
        shape, pools, result = self._shape, self._pools.copy(), list[Allotment]()
        own = {g: sum(len(self._rows[r]) for r in self._replicas(g)) for g in groups}
        reserved = sum(count // shape.stages for count in own.values())
        for group in sorted(groups, key=lambda group: (-own[group], group)):
            reserved -= own[group] // shape.stages
            if not (ranks := pools.total() // shape.stages):
                break
            if sharing is Sharing.IN_PLACE:
                ranks -= reserved
            elif sharing is Sharing.EVENLY:
                guests = -(-ranks // (shape.tensor * rules_of(shape).replicas_together))
                ranks = -(-ranks // guests)
            counts = Counter(pools.values())
            possible = (s for s in sizes if s.ranks <= ranks and self._is_possible(s, counts))
            if (size := next(possible, None)) is not None:
                result.append(self._take(group, size, pools))
        return result

    def place(self, guests: Sequence[Allotment], before: Mapping[int, Row]) -> dict[int, Row]:
        """Assign workers to the reduced-TP replicas in `guests`. `before` is the last placement."""
        pools = {
            Coordinate(replica, stage, slot): guest.pools[replica, stage]
            for guest in guests
            for replica in guest.replicas
            for stage, slot in product(
                range(self._shape.stages), self._slots(replica, guest.size.degree, before)
            )
        }
        survivors = (assignment for row in self._rows.values() for assignment in row)
        placed = {place: m for place, m in survivors if pools.get(place) == self._pool(m)}
        placed |= dict(self._fill(pools, placed))
        rows: defaultdict[int, list[Assignment]] = defaultdict(list)
        for place in pools:
            rows[place.replica].append(Assignment(place, placed[place]))
        return {replica: tuple(row) for replica, row in rows.items()}

    def _pool(self, member: Member) -> int:
        return 0 if self._shape.rules.tensor_across_nodes else member.device.node

    def _replicas(self, group: int) -> range:
        together = rules_of(self._shape).replicas_together
        return range(group * together, (group + 1) * together)

    def _is_possible(self, size: GuestSize, pools: Mapping[int, int]) -> bool:
        """Return whether the free workers suffice for a group of reduced-TP replicas of this size.

        Each TP group must take all its workers from one pool, which is a node or the whole cluster.
        `pools` maps a number of free workers to the number of pools that have that many.
        """
        groups = sum(workers // size.degree * count for workers, count in pools.items())
        return groups >= size.replicas * self._shape.stages

    def _take(self, group: int, size: GuestSize, pools: Counter[int]) -> Allotment:
        """Reserve workers for one group of reduced-TP replicas, such as an expert-parallel group.

        `pools` counts the free workers per node, or in the whole cluster, and is updated. If only
        some replicas of the group can run, those with the most surviving workers are chosen.
        """
        fullest = sorted(self._replicas(group), key=lambda replica: -len(self._rows[replica]))
        replicas = tuple(sorted(fullest[: size.replicas]))
        taken: dict[tuple[int, int], int] = {}
        for (replica, stage, _), member in (
            assignment for r in replicas for assignment in self._rows[r]
        ):
            if (replica, stage) not in taken and pools[self._pool(member)] >= size.degree:
                taken[replica, stage] = self._pool(member)
                pools[self._pool(member)] -= size.degree
        for moving in product(replicas, range(self._shape.stages)):
            if moving not in taken:
                _, taken[moving] = min((n, pool) for pool, n in pools.items() if n >= size.degree)
                pools[taken[moving]] -= size.degree
        return Allotment(size, replicas, taken)

    def _slots(self, replica: int, degree: int, before: Mapping[int, Row]) -> list[int]:
        """Choose the `degree` TP ranks of a replica that have the most surviving workers.

        Ties go to the TP ranks that are active in the placement `before`.
        """
        present = Counter(place.slot for place, _ in self._rows[replica])
        active = {place.slot for place, _ in before.get(replica, ())}
        ranked = sorted(range(self._shape.tensor), key=lambda s: (-present[s], s not in active))
        return sorted(ranked[:degree])

    def _fill(
        self, pools: Mapping[Coordinate, int], placed: Mapping[Coordinate, Member]
    ) -> Iterator[tuple[Coordinate, Member]]:
        """Assign an idle worker to each vacant rank, preferably on its TP group's node."""
        idle: defaultdict[int, list[Member]] = defaultdict(list)
        for member in sorted(set(self._free).difference(placed.values()), reverse=True):
            idle[member.device.node].append(member)
        nodes = {place[:2]: member.device.node for place, member in placed.items()}
        vacant = [place for place in pools if place not in placed]
        # Groups whose own node has a worker come first, so that no other group takes it.
        for place in sorted(vacant, key=lambda place: not idle.get(nodes.get(place[:2], -1))):
            if not self._shape.rules.tensor_across_nodes:
                nodes[place[:2]] = pools[place]
            elif not idle.get(nodes.get(place[:2], -1)):
                nodes[place[:2]] = max(idle, key=lambda node: (len(idle[node]), -node))
            yield place, idle[nodes[place[:2]]].pop()

"""The time per sample of replicas in EP or CP groups (`ntp.layout.expert_parallel`). Pure.

The batch is split among CP groups. The replicas of a CP group divide each sequence in proportion to
their speeds, so their speeds add up. If an EP group owns experts, its CP groups wait for each other
in every layer. One sample of each CP group then takes as long as the slowest CP group needs, plus
the time in which the most loaded EP rank runs its experts for all of them. The estimate assumes
even routing and free communication. See also `elastic.planning.pace`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.pace import stage_pace
from everstep.ntp.layout.atoms import AtomCounts, AtomSizes
from everstep.ntp.layout.expert_parallel import EpGroups, together
from everstep.ntp.layout.geometry import ParallelLayout
from everstep.ntp.layout.ranges import EvenParts

Worker = tuple[int, int, float]
"""A replica's number, its TP degree, and the factor by which it is slower than usual."""


def group_costs(shape: JobShape, replicas: Iterable[Worker]) -> list[float]:
    """Return the time per sample of each CP group, in order."""
    ep_groups = shape.ep_groups
    assert ep_groups is not None
    members: defaultdict[int, list[Worker]] = defaultdict(list)
    for replica, degree, slowness in sorted(replicas):
        members[replica // ep_groups.size].append((replica % ep_groups.size, degree, slowness))
    costs = {
        ep_group: _ep_group_costs(ep_groups, shape.counts, shape.stage_works, ep_group)
        for ep_group in set(map(tuple, members.values()))
    }
    return [cost for ep_group in members.values() for cost in costs[tuple(ep_group)]]


@lru_cache(maxsize=1024)
def _ep_group_costs(
    ep_groups: EpGroups,
    counts: AtomCounts,
    works: tuple[AtomSizes, ...],
    ep_group: tuple[Worker, ...],
) -> tuple[float, ...]:
    groups: defaultdict[int, list[tuple[int, float]]] = defaultdict(list)
    for replica, degree, slowness in ep_group:
        groups[replica // ep_groups.context].append((degree, slowness))
    kinds = set(map(tuple, groups.values()))
    atoms = -(-ep_groups.atoms // sum(degree for _, degree, _ in ep_group))
    experts = len(groups) * atoms * max(slowness for _, _, slowness in ep_group)

    def dense(group: Sequence[tuple[int, float]], work: AtomSizes) -> float:
        longest = max(ep_groups.speeds[d] * stage_pace(counts, work, d) * slow for d, slow in group)
        return longest / sum(ep_groups.speeds[degree] for degree, _ in group)

    cost = max(
        dense(g, work) + experts * work.of(ep_groups.axis) for g in kinds for work in set(works)
    )
    return (cost,) * len(groups)


def by_replica(shape: JobShape, layout: ParallelLayout, shares: Sequence[int]) -> tuple[int, ...]:
    """Divide each CP group's batch size evenly among its replicas, to get a size per replica."""
    if shape.ep_groups is None:
        return tuple(shares)
    groups = together(layout.replicas, shape.ep_groups.context).values()
    cuts = [EvenParts(share, len(group)) for share, group in zip(shares, groups, strict=True)]
    return tuple(size for cut in cuts for size in cut.sizes())


def by_group(shape: JobShape, layout: ParallelLayout, shares: Sequence[int]) -> Iterator[int]:
    """Sum the local batches of each CP group's replicas. This is the inverse of `by_replica`."""
    left = iter(shares)
    for group in together(
        layout.replicas, shape.ep_groups.context if shape.ep_groups else 1
    ).values():
        yield sum(next(left) for _ in group)

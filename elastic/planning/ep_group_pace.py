"""The pace (`elastic.planning.pace`) of replicas that work in teams (`ntp.layout.expert_parallel`).
Pure.

The batch is split among context groups. The replicas of one get positions by their speeds, so these
add up. Where a team owns experts, its groups wait for each other in every layer: a sample of each
takes as long as the slowest one does, and then the fullest team slot computes for all of them.
Routing is taken to be even, and messages take no time.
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
"""A replica, its degree, and how many times as long as usual it takes for its work."""


def group_costs(shape: JobShape, replicas: Iterable[Worker]) -> list[float]:
    """The time of a sample in each context group, in their order."""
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
    """The `shares` of context groups as a plan has them: each divided among its replicas."""
    if shape.ep_groups is None:
        return tuple(shares)
    groups = together(layout.replicas, shape.ep_groups.context).values()
    cuts = [EvenParts(share, len(group)) for share, group in zip(shares, groups, strict=True)]
    return tuple(size for cut in cuts for size in cut.sizes())


def by_group(shape: JobShape, layout: ParallelLayout, shares: Sequence[int]) -> Iterator[int]:
    """The reverse of `by_replica`."""
    left = iter(shares)
    for group in together(
        layout.replicas, shape.ep_groups.context if shape.ep_groups else 1
    ).values():
        yield sum(next(left) for _ in group)

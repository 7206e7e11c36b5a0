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
from everstep.ntp.layout.expert_parallel import Teams, together
from everstep.ntp.layout.geometry import ParallelLayout
from everstep.ntp.layout.ranges import EvenParts

Worker = tuple[int, int, float]
"""A replica, its degree, and how many times as long as usual it takes for its work."""


def group_costs(shape: JobShape, replicas: Iterable[Worker]) -> list[float]:
    """The time of a sample in each context group, in their order."""
    teams = shape.teams
    assert teams is not None
    members: defaultdict[int, list[Worker]] = defaultdict(list)
    for replica, degree, slowness in sorted(replicas):
        members[replica // teams.size].append((replica % teams.size, degree, slowness))
    costs = {
        team: _team_costs(teams, shape.counts, shape.stage_works, team)
        for team in set(map(tuple, members.values()))
    }
    return [cost for team in members.values() for cost in costs[tuple(team)]]


@lru_cache(maxsize=1024)
def _team_costs(
    teams: Teams, counts: AtomCounts, works: tuple[AtomSizes, ...], team: tuple[Worker, ...]
) -> tuple[float, ...]:
    groups: defaultdict[int, list[tuple[int, float]]] = defaultdict(list)
    for replica, degree, slowness in team:
        groups[replica // teams.context].append((degree, slowness))
    kinds = set(map(tuple, groups.values()))
    atoms = -(-teams.atoms // sum(degree for _, degree, _ in team))
    experts = len(groups) * atoms * max(slowness for _, _, slowness in team)

    def dense(group: Sequence[tuple[int, float]], work: AtomSizes) -> float:
        longest = max(teams.speeds[d] * stage_pace(counts, work, d) * slow for d, slow in group)
        return longest / sum(teams.speeds[degree] for degree, _ in group)

    cost = max(dense(g, work) + experts * work.of(teams.axis) for g in kinds for work in set(works))
    return (cost,) * len(groups)


def by_replica(shape: JobShape, layout: ParallelLayout, shares: Sequence[int]) -> tuple[int, ...]:
    """The `shares` of context groups as a plan has them: each divided among its replicas."""
    if shape.teams is None:
        return tuple(shares)
    groups = together(layout.replicas, shape.teams.context).values()
    cuts = [EvenParts(share, len(group)) for share, group in zip(shares, groups, strict=True)]
    return tuple(size for cut in cuts for size in cut.sizes())


def by_group(shape: JobShape, layout: ParallelLayout, shares: Sequence[int]) -> Iterator[int]:
    """The reverse of `by_replica`."""
    left = iter(shares)
    for group in together(layout.replicas, shape.teams.context if shape.teams else 1).values():
        yield sum(next(left) for _ in group)

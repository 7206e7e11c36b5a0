"""Combines the ranks' own results of a step into those of their replicas. This module is pure."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from everstep.elastic.protocol.topology import Member
from everstep.trainer.numerics.rank_result import RankResult


class ReplicaResult(NamedTuple):
    """What a replica computed before the all-reduce, or 0 where that is unknown.

    Replicas that share experts or sequences count as one.
    """

    members: tuple[Member, ...]
    loss: float
    grad_norm: float


def of_replicas(groups: Sequence[Mapping[Member, RankResult]]) -> list[ReplicaResult]:
    """Return the result of each group of ranks.

    A finite value means something only next to the others, so it is known for all groups or none.
    """
    has_all_norms = all(rank.grad_norm is not None for group in groups for rank in group.values())
    replicas = [_combined(group, has_all_norms) for group in groups]
    if _share_their_loss(replicas):
        return [it._replace(loss=0.0) for it in replicas]
    if not all(any(rank.terms for rank in group.values()) for group in groups):
        return [it._replace(loss=_unless_finite(it.loss)) for it in replicas]
    return replicas


def _combined(group: Mapping[Member, RankResult], has_all_norms: bool) -> ReplicaResult:
    ranks = group.values()
    loss = sum(rank.loss_sum for rank in ranks) / (sum(rank.terms for rank in ranks) or 1)
    norms = tuple(rank.grad_norm or 0.0 for rank in ranks)
    if not has_all_norms:
        norms = tuple(map(_unless_finite, norms))
    return ReplicaResult(tuple(group), loss, math.hypot(*norms))


def _share_their_loss(replicas: Sequence[ReplicaResult]) -> bool:
    """Return whether the loss function reports a mean over all replicas, as older scripts do."""
    if len(replicas) == 1:
        return False
    if any(math.isfinite(it.loss) for it in replicas):
        return len({it.loss for it in replicas}) == 1
    # A NaN in a replica's own loss would have spoiled its gradients.
    return any(0 < it.grad_norm < math.inf for it in replicas)


def _unless_finite(value: float) -> float:
    return 0.0 if math.isfinite(value) else value

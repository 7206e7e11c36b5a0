"""Lets the ranks with a wrong result name themselves in a vote."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, NamedTuple

from everstep.elastic.protocol.anomalies import AnomalyKind
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member

MAX_RANKS_NAMED: Final = 8
_KINDS: Final = AnomalyKind.NAN, AnomalyKind.INF, AnomalyKind.SPIKE, AnomalyKind.GRAD_NORM


class NamedRanks(NamedTuple):
    """The `workers` of some ranks, and the worst `kind` of anomaly that they have."""

    kind: AnomalyKind
    workers: dict[int, Member]

    @staticmethod
    def ballot(rank: int, kind: AnomalyKind | None) -> list[str]:
        """Return the flags of a rank that has this `kind` of anomaly, or none."""
        return [kind.value, str(rank)] if kind else []

    @classmethod
    def of(cls, flags: Collection[str], plan: Plan) -> NamedRanks:
        """Read the result of a vote, in which guests take no part."""
        ranks = sorted((plan.megatron_rank(at), worker) for at, worker in plan.whole_placement)
        kind = next((kind for kind in _KINDS if kind.value in flags), AnomalyKind.SPIKE)
        return cls(kind, {rank: worker for rank, worker in ranks if str(rank) in flags})

    @property
    def members(self) -> tuple[Member, ...]:
        """The workers, in the order of their ranks."""
        return tuple(self.workers.values())

    def __str__(self) -> str:
        named = [f"rank {rank} ({member.device})" for rank, member in self.workers.items()]
        more = [f"{len(named) - MAX_RANKS_NAMED} more"] if len(named) > MAX_RANKS_NAMED else []
        return ", ".join([*named[:MAX_RANKS_NAMED], *more])

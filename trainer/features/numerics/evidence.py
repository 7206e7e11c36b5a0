"""Tells all ranks which workers had a NaN in a step, before the reduction spread it."""

from __future__ import annotations

import math
from collections.abc import Callable

from everstep.elastic.protocol.topology import Member
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.features.numerics.judging.rank_result import RankResult
from everstep.trainer.features.numerics.rerun_hooks.local_results import LocalResults
from everstep.trainer.hooks import hooks

GuestResults = Callable[[int], list[RankResult]]
"""Returns the results of a step for the ranks of all guests, in the order of these ranks."""


class ReplicaEvidence:
    """A full-TP rank's access to the replicas' own results. Create it before the script runs."""

    def __init__(self, assignment: RankContext, guest_results: GuestResults) -> None:
        self._assignment = assignment
        self._guest_results = guest_results
        self.local = LocalResults(self._is_measured)
        hooks.attach(self.local)

    @property
    def held_error(self) -> RuntimeError | None:
        """The error that Megatron would have raised on this rank for a NaN in the latest step."""
        return self.local.error

    def not_finite_on(self, step: int) -> tuple[Member, ...]:
        """Return the workers with a NaN in one of the last two steps. All ranks must call this."""
        plan = self._assignment.plan
        ranks = self.local.of_ranks(step) + self._guest_results(step)
        results = {member: ranks[plan.megatron_rank(place)] for place, member in plan.placement}
        by_norm = [it for it, own in results.items() if not math.isfinite(own.grad_norm or 0.0)]
        # Norms come first, because older scripts report the mean loss of all replicas.
        return tuple(by_norm or (it for it in results if not math.isfinite(results[it].loss_sum)))

    def mean_loss(self, step: int) -> float | None:
        """Return the loss of a step's first run, if it is known. All ranks must call this."""
        ranks = self.local.of_ranks(step)
        terms = sum(it.terms for it in ranks)
        return sum(it.loss_sum for it in ranks) / terms if terms else None

    def _is_measured(self, step: int) -> bool:
        rerun = self._assignment.plan.pending_rerun
        # The plan may begin before the suspect step, and a faulty GPU may then fail earlier.
        return rerun is not None and step <= rerun.step

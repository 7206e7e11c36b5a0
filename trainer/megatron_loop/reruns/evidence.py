"""Tells all ranks what each replica computed in a step, which may never go wrong again."""

from __future__ import annotations

from collections.abc import Callable

from everstep.trainer.megatron_loop.adapter import hooks
from everstep.trainer.megatron_loop.adapter.reruns.local_results import LocalResults
from everstep.trainer.megatron_loop.base.assignment import RankContext
from everstep.trainer.megatron_loop.reruns.replica_results import ReplicaResult, of_replicas
from everstep.trainer.numerics.rank_result import RankResult

GuestResults = Callable[[int], list[RankResult]]
"""Returns the results of a step for the ranks of all guests, in the order of these ranks."""


class ReplicaEvidence:
    """A full-TP rank's access to the replicas' own results. Create it before the script runs."""

    def __init__(self, assignment: RankContext, guest_results: GuestResults) -> None:
        self._assignment = assignment
        self._guest_results = guest_results
        self._measures_until = assignment.megatron.watch_until
        """Until then, local gradient norms are computed, so that an error names its replica."""
        self._local = LocalResults(self._is_measured)
        hooks.attach(self._local)

    @property
    def held_error(self) -> RuntimeError | None:
        """The error that Megatron would have raised on this rank for a NaN in the latest step."""
        return self._local.error

    def of(self, step: int) -> list[ReplicaResult]:
        """Return the results of one of the last two steps. All ranks must call this."""
        plan = self._assignment.plan
        ranks = self._local.of_ranks(step) + self._guest_results(step)
        results = {member: ranks[plan.megatron_rank(place)] for place, member in plan.placement}
        groups = [
            {member: results[member] for replica in group for _, member in plan.rows[replica]}
            for group in self._assignment.replica_groups
        ]
        return of_replicas(groups)

    def _is_measured(self, step: int) -> bool:
        rerun = self._assignment.plan.pending_rerun
        # The plan may begin before the suspect step, and a faulty GPU may then fail earlier.
        is_repeated = rerun is not None and step <= rerun.step
        return is_repeated or self._assignment.spec.clock.now() < self._measures_until

"""The search for the number of spare nodes that a recovery policy should have. Pure."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import cache, cached_property
from itertools import accumulate
from math import ceil
from statistics import fmean

from everstep.trainer.tools.simulation.damage import History
from everstep.trainer.tools.simulation.engine import Result, play
from everstep.trainer.tools.simulation.failures import DAY, Trace
from everstep.trainer.tools.simulation.scenario import SHRINKING, Batch, Policy, Scenario

Track = Callable[[str, Sequence[int]], Iterable[int]]
"""A progress display that takes a label and the seeds to simulate, and yields the seeds."""

MAX_SPARES = 0.25
"""The most spares that a search tries, as a fraction of the job's GPUs (at least 8 nodes)."""
PRECISION = 0.002
"""The fraction of the job's GPUs to which the best number of spares is determined."""


class Trials:
    """Simulations of one job with different policies and spares, which all meet the same failures.

    The failures are drawn for the largest cluster. A smaller one lacks those of its missing spares.
    Without `searches`, the cluster has only the scenario's spares.
    """

    def __init__(
        self,
        scenario: Scenario,
        seeds: Sequence[int],
        name: str,
        track: Track,
        searches: bool = True,
    ) -> None:
        self.scenario = scenario
        self._seeds = seeds
        self._name = name
        self._track = track
        source = scenario.failures
        host = scenario.host
        self._most = max(8, ceil(MAX_SPARES * scenario.shape.workers / host))
        if isinstance(source, Trace) and source.replayed:
            extra_gpus = source.nodes * scenario.node - (scenario.gpus - scenario.spares)
            self._most = min(self._most, extra_gpus // host)
        self.searches = searches
        self._largest = replace(scenario, spares=self._most * host) if searches else scenario
        self._history = cache(lambda seed: History(self._largest, self._largest.draw(seed)))
        self._runs = cache(self._simulate)

    def runs(self, policy: Policy, spares: int) -> list[Result]:
        """Return the result of each seed with this many spare nodes."""
        return self._runs(policy, spares, self.scenario.asks_planner)

    def paid_share(self, spares: int) -> float:
        """Return the job's share of all GPUs of a cluster with this many spare nodes."""
        workers = self.scenario.shape.workers
        return workers / (workers + self.scenario.stranded + spares * self.scenario.host)

    def least_spares(self, policy: Policy, target: float) -> int | None:
        """Return the fewest spare nodes that give the job a mean goodput of `target`, or None."""

        def suffice(spares: int) -> bool:
            return self._goodput(policy, spares) >= target

        if suffice(0):
            return 0
        return bisect_left(range(self._peak), True, key=suffice) if suffice(self._peak) else None

    def best_spares(self, policy: Policy) -> int:
        """Return the number of spare nodes with the highest goodput over all GPUs.

        With an exact batch, that goodput has several peaks. So the search begins with a grid, and
        then looks ever more closely around the best number.
        """
        scenario = self.scenario
        shape = scenario.shape
        is_fine = shape.megatron.replicas_together <= PRECISION * shape.replicas
        shrinks = policy in SHRINKING and scenario.batch is Batch.SHRINK
        if is_fine and shrinks and not scenario.time_limit:
            return 0  # Nearly every healthy GPU works already.

        ceiling = max(1.0, 1 / scenario.all_costs.megatron_ratio)

        def best_of(numbers: Iterable[int]) -> int:
            paid: dict[int, float] = {}
            for number in (min(max(0, number), self._peak) for number in numbers):
                share = self.paid_share(number)
                # Spares that cost more than all that the job loses need no simulation.
                if ceiling * share >= max(paid.values(), default=0):
                    paid[number] = self._goodput(policy, number) * share
            return max(paid, key=paid.__getitem__)

        stride = ceil(self._peak / 4)
        best = best_of(point * stride for point in range(5))
        while stride > max(1, min(PRECISION * shape.workers / scenario.host, self._peak / 8)):
            stride = ceil(stride / 2)
            best = best_of((best - stride, best, best + stride))
        # In racks, spares may help only once they can hold a whole group.
        return best_of((best, scenario.linked // scenario.host)) if scenario.stranded else best

    @cached_property
    def _peak(self) -> int:
        """A number of spare nodes that covers the worst moment of all seeds."""
        cluster = self._largest
        worst = 0
        size = max(cluster.host, cluster.linked)
        for seed in self._track(self._name, self._seeds):
            events = self._history(seed).changes(cluster, size)
            damaged = accumulate((e.before == size) - (e.after == size) for e in events)
            worst = max(worst, max(damaged, default=0))
        if cluster.time_limit:
            # A spare that is used up stays so until the allocation ends.
            worst += ceil(min(cluster.time_limit, cluster.days * DAY) / cluster.between_failures)
        return min(self._most, ceil(worst * size / cluster.host))

    def _goodput(self, policy: Policy, spares: int) -> float:
        # A search has too many runs for the real planner.
        return fmean(run.goodput for run in self._runs(policy, spares, False))

    def _simulate(self, policy: Policy, spares: int, planner: bool) -> list[Result]:
        trial = replace(self.scenario, spares=spares * self.scenario.host, planner=planner)
        seeds = self._track(f"{self._name}: {policy} with {spares} spare nodes", self._seeds)
        return [play(trial, self._history(seed), policy) for seed in seeds]

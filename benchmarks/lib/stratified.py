"""Random failures whose number and total repair time hardly depend on the seed.

A few very long repairs make up much of a cluster's downtime, so independent draws need centuries of
failures to settle a tenth of a point. Here each failure stands for an equally likely slice of the
repair times, and lasts as long as that slice's mean. Its time and its node stay random.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from math import exp
from statistics import NormalDist

from numpy.random import Generator

from everstep.trainer.tools.simulation.failures import DAY, HOUR, Cause, Outage, Poisson


@dataclass(frozen=True, slots=True)
class Stratified(Poisson):
    """The failures of a cluster whose nodes from `first_spare` on are spares."""

    first_spare: int = 1

    def outages(self, nodes: int, gpus: int, end: float, rng: Generator) -> Iterator[Outage]:
        """Yield the failures up to the time `end`, and those that are under way at time 0."""
        of_node = self.rate / 1000 / DAY * end * gpus / 8 / nodes
        weights = sum(cause.weight for cause in self.causes)
        # A policy has only the first few spares, so each block of them gets its own fair share.
        bounds = {min(nodes, self.first_spare + 2**n // 2) for n in range(nodes.bit_length() + 2)}
        for first, stop in pairwise(sorted({0, *bounds})):
            for cause in self.causes:
                count = int(of_node * (stop - first) * cause.weight / weights + rng.random())
                for seconds in _repairs(cause, count):
                    at = rng.uniform(0, end)
                    while at + seconds >= 0:  # What outlasts the run is under way at its start.
                        yield Outage(at, int(rng.integers(first, stop)), cause.scope, seconds)
                        at -= end


def _repairs(cause: Cause, count: int) -> list[float]:
    """Return the mean seconds of each of `count` equally likely slices of a lognormal time."""
    normal, mean = NormalDist(), cause.median_hours * HOUR * exp(cause.sigma**2 / 2)
    shares = [normal.cdf(normal.inv_cdf(n / count) - cause.sigma) for n in range(1, count)]
    return [mean * count * (high - low) for low, high in pairwise([0, *shares, 1]) if count]

"""The sources of simulated failures: a Poisson process with published causes, or a trace. Pure.

Both sources start in their steady state. Repairs take days, so a cluster that started without any
outage would look healthier than it is. Failures before time 0 represent the outages that are in
progress at the start.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import StrEnum
from math import ceil, exp, log, sqrt
from typing import NamedTuple, Self

from numpy.random import Generator

HOUR = 3600.0
DAY = 86400.0


class Scope(StrEnum):
    """The hardware that a failure takes out. A job-wide failure, such as a bug, takes no GPU."""

    GPU = "gpu"
    NODE = "node"
    TWO_NODES = "two-nodes"
    JOB = "job"


class Failure(NamedTuple):
    """An outage of `gpus` consecutive GPUs, starting with `gpu`, from time `at` for `seconds`.

    If `gpus` is 0, the whole job fails. If `seconds` is 0, only the processes on the GPUs die.
    """

    at: float
    gpu: int
    gpus: int
    seconds: float
    drains: bool = False
    """Whether only one of the GPUs has failed, and the others are drained for its repair."""


class Outage(NamedTuple):
    """A randomly drawn or recorded failure on a node, before the affected GPUs are chosen."""

    at: float
    node: int
    scope: Scope
    seconds: float


class Cause(NamedTuple):
    """A kind of failure. Its repair time is lognormal, or fixed if `sigma` is 0."""

    name: str
    weight: float
    scope: Scope
    median_hours: float = 0.0
    sigma: float = 0.0


@dataclass(frozen=True, slots=True)
class Poisson:
    """A source of independent failures. `rate` counts failures per 1,000 days of an 8-GPU node."""

    rate: float
    causes: tuple[Cause, ...]
    source: str = ""

    def share(self, scope: Scope) -> float:
        """Return the fraction of failures that take out this scope of hardware, such as one GPU."""
        own = sum(cause.weight for cause in self.causes if cause.scope is scope)
        return own / sum(cause.weight for cause in self.causes)

    def repaired_in(self, hours: float) -> Self:
        """Return the same failures on a cluster whose provider replaces hardware in this time."""
        causes = (
            cause._replace(median_hours=hours, sigma=0.0) if cause.median_hours else cause
            for cause in self.causes
        )
        source = f"{self.source.partition('; ')[0]}; every repair takes {hours:g} h"
        return replace(self, causes=tuple(causes), source=source)

    def outages(self, nodes: int, gpus: int, end: float, rng: Generator) -> Iterator[Outage]:
        """Yield random failures up to the time `end`, for a cluster of the given size."""
        per_weight = self.rate / 1000 / DAY * gpus / 8 / sum(cause.weight for cause in self.causes)
        for _, weight, scope, hours, sigma in self.causes:
            rate = per_weight * weight
            median = hours * HOUR
            lengths = median * rng.lognormal(0, sigma, rng.poisson(rate * end))
            # The chance that an outage is under way at time 0 is proportional to its length.
            ongoing = rng.poisson(rate * median * exp(sigma**2 / 2))
            longer = median * rng.lognormal(sigma**2, sigma, ongoing)
            starts = rng.uniform(0, end, len(lengths)), -longer * rng.random(ongoing)
            for times, seconds in zip(starts, (lengths, longer), strict=True):
                places = rng.integers(nodes, size=len(times)).tolist()
                for at, node, length in zip(times.tolist(), places, seconds.tolist(), strict=True):
                    yield Outage(at, node, scope, length)


@dataclass(frozen=True, slots=True)
class Trace:
    """A recorded failure history of a cluster, used as the source of simulated failures.

    The recording covers `nodes` nodes for `seconds`. If `replayed` is set, it is played back
    unchanged. Otherwise, enough copies of it are made to cover the simulated cluster. Each copy
    repeats endlessly, from a random point in time and on random nodes. This preserves the recorded
    bursts, repair times and repeated failures of a node.
    """

    nodes: int
    seconds: float
    recorded: tuple[Outage, ...]
    replayed: bool = False
    source: str = ""

    @property
    def rate(self) -> float:
        """The number of failures per 1,000 node-days."""
        return 1000 * len(self.recorded) / self.nodes / (self.seconds / DAY)

    def share(self, scope: Scope) -> float:
        """Return the fraction of failures that take out this scope of hardware, such as one GPU."""
        return sum(outage.scope is scope for outage in self.recorded) / len(self.recorded)

    def outages(self, nodes: int, gpus: int, end: float, rng: Generator) -> Iterator[Outage]:
        """Yield the trace's failures up to the time `end`, for a cluster of `nodes` nodes."""
        for places in rng.permutation(nodes + -nodes % self.nodes).reshape(-1, self.nodes).tolist():
            shift = 0.0 if self.replayed else rng.uniform(0, self.seconds)
            for lap in (0,) if self.replayed else range(-1, ceil((end + shift) / self.seconds)):
                for recorded, node, scope, length in self.recorded:
                    at = recorded + lap * self.seconds - shift
                    if places[node] < nodes and -length <= at < end:
                        yield Outage(at, places[node], scope, length)


# Meta publishes no repair times. These have the median and the mean of InfiniteHBD's trace.
_REPAIR = 20.4, sqrt(2 * log(132.8 / 20.4))
_REPAIRS = "repairs are assumed to be lognormal, with InfiniteHBD's median of 20 h, mean of 133 h"
PRESETS = {
    "llama3": Poisson(
        3.79,
        (
            Cause("GPU, HBM, SRAM, thermal, silent corruption", 268, Scope.GPU, *_REPAIR),
            Cause("network, maintenance, parts of the host", 88, Scope.NODE, *_REPAIR),
            Cause("software, dependency, NCCL watchdog", 63, Scope.JOB),
        ),
        f"Llama 3 (arXiv 2407.21783), Table 5: 419 in 54 days on 16,384 GPUs; {_REPAIRS}",
    ),
    "meta-32k": Poisson(
        2.3,
        (
            Cause("HBM, GPU compute, SRAM, thermal", 214, Scope.GPU, *_REPAIR),
            Cause("PCIe, network, host, numerics, unknown", 355, Scope.NODE, *_REPAIR),
            Cause("software, NCCL watchdog", 109, Scope.JOB),
        ),
        f"FT-HSDP (arXiv 2602.00277), Table 1, second-hand: 678 on 32K GPUs; {_REPAIRS}",
    ),
    "ntp-paper": Poisson(
        3.79,
        (
            Cause("hardware, repaired in 3 days", 39, Scope.GPU, 72),
            Cause("hardware, repaired in 5 days", 39, Scope.GPU, 120),
            Cause("software", 22, Scope.GPU, 3),
        ),
        "Nonuniform TP (arXiv 2504.06095), Figure 4, second-hand: Llama 3's rate; 78 % are repaired"
        " in 3 or 5 days (here half each), and 22 % in 3 h",
    ),
}

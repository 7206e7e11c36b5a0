"""How fast the job is with its replicas at certain degrees, before workers are placed.

Pure. Replicas of one degree and speed have one pace (`elastic.planning.pace`) and are
interchangeable: they are of one `ReplicaKind`. A question is answered for the number of replicas of
each kind, so its cost depends on the number of kinds, not on that of replicas.

Under `split_batch_by: speed` a replica's measured speed counts, in tenths of the typical time:
state should not move because a measurement is noisy.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import NamedTuple

from everstep.elastic.planning.batch_split import Step, best_step, seconds_per_work, step_of
from everstep.elastic.planning.ep_group_pace import by_group, group_costs
from everstep.elastic.planning.job_shape import JobShape, SplitBatchBy
from everstep.elastic.planning.pace import Pipeline, paces
from everstep.elastic.planning.replica_speed import ReplicaSpeed
from everstep.ntp.layout.geometry import ParallelLayout

TYPICAL_SLOWNESS = 10
"""Slowness of a typical replica; one of 20 takes twice as long for the same work."""


class ReplicaKind(NamedTuple):
    """`degree`: active slots, 0 if it is left out. `slowness`: see TYPICAL_SLOWNESS. In a team
    it matters which `replica` it is."""

    degree: int
    slowness: int = TYPICAL_SLOWNESS
    replica: int = -1


Score = tuple[int, float, float]
"""Larger is better: copies of the state (`copies`), throughput, and that of an endless batch."""


def copies(counts: Mapping[ReplicaKind, int]) -> int:
    """Active replicas, at most 2: the last one is what all others are restored from, so a second
    is worth more than the throughput of doing without it."""
    return min(2, sum(count for kind, count in counts.items() if kind.degree))


@dataclass(frozen=True, slots=True)
class ThroughputModel:
    """Computes a step from the number of replicas of each kind.

    `slowness` is that of `relative_slowness`, `full_rate` that of a step at full strength.
    """

    shape: JobShape
    slowness: Mapping[int, int]
    paces: tuple[float, ...]
    pipeline: Pipeline
    full_rate: float = 0.0

    def kind(self, replica: int, degree: int) -> ReplicaKind:
        """That of a replica at some degree."""
        slowness = self.slowness.get(replica, TYPICAL_SLOWNESS)
        return ReplicaKind(degree, slowness, replica if self.shape.ep_groups else -1)

    def count(self, degrees: Mapping[int, int]) -> Counter[ReplicaKind]:
        """How many of these replicas are of each kind."""
        return Counter(map(self.kind, degrees, degrees.values()))

    def cost(self, kind: ReplicaKind) -> float:
        """The time of a sample."""
        return self.paces[kind.degree] * kind.slowness

    def step(self, counts: Mapping[ReplicaKind, int]) -> Step | None:
        """The best step; None if these replicas cannot share the batch."""
        costs = self._costs(counts)
        if costs and self.shape.split_batch_by is SplitBatchBy.EQUAL:
            costs = Counter({max(costs): costs.total()})
        fewest = self.shape.fewest_samples(sum(kind.degree * n for kind, n in counts.items()))
        return best_step(fewest, self.shape.global_batch_size, costs, self.pipeline)

    def _costs(self, counts: Mapping[ReplicaKind, int]) -> Counter[float]:
        """How many replicas, or context groups, have each cost."""
        active = [kind for kind, count in counts.items() if kind.degree and count]
        if self.shape.ep_groups:
            return Counter(self.costs_in_order(active))
        costs = Counter[float]()
        for kind in active:
            costs[self.cost(kind)] += counts[kind]
        return costs

    def costs_in_order(self, kinds: Iterable[ReplicaKind]) -> list[float]:
        """Those of these replicas, or of their context groups."""
        if self.shape.ep_groups is None:
            return list(map(self.cost, kinds))
        return group_costs(self.shape, ((k.replica, k.degree, k.slowness) for k in kinds))

    def throughput(self, counts: Mapping[ReplicaKind, int]) -> float:
        """Samples a second relative to full strength."""
        step = self.step(counts)
        throughput = step.rate / self.full_rate if step else 0.0
        # Only a reduced job may round its batch off, which must be no reason to stay reduced.
        is_rounded = step is not None and step.samples < self.shape.global_batch_size
        return min(1.0, throughput) if is_rounded else throughput

    def score(self, counts: Mapping[ReplicaKind, int]) -> Score:
        """For comparing; all 0 if these replicas cannot share the batch."""
        if not (throughput := self.throughput(counts)):
            return 0, 0.0, 0.0
        endless = sum(n / cost for cost, n in sorted(self._costs(counts).items()))
        active = (kind.replica for kind in counts if kind.degree)
        held = min(2, self.shape.copies_in(active)) if self.shape.ep_groups else copies(counts)
        return held, round(throughput, 12), round(endless / self.full_rate, 9)

    def planned(self, layout: ParallelLayout, split: Sequence[int]) -> float:
        """The throughput of replicas with these shares of the batch."""
        costs = self.costs_in_order(self.kind(e.replica, e.degree) for e in layout.replicas)
        if self.shape.ep_groups:
            split = list(by_group(self.shape, layout, split))
        return step_of(split, costs, self.pipeline).rate / self.full_rate


def throughput_model(shape: JobShape, slowness: Mapping[int, int]) -> ThroughputModel:
    """The model of a job; `slowness` is that of `relative_slowness`."""
    model = ThroughputModel(shape, slowness, paces(shape), Pipeline.of(shape))
    known = range(shape.replicas) if shape.ep_groups else list(slowness)[: shape.replicas]
    whole = model.count(dict.fromkeys(known, shape.tensor))
    whole[ReplicaKind(shape.tensor)] += shape.replicas - len(known)
    step = model.step(whole)
    assert step, f"{shape.global_batch_size} samples are too few for {shape.replicas} replicas"
    return replace(model, full_rate=step.rate)


def relative_slowness(shape: JobShape, speeds: Mapping[int, ReplicaSpeed]) -> dict[int, int]:
    """How long each measured replica takes for the same work, see TYPICAL_SLOWNESS; empty unless
    the job splits its batch by speed."""
    seconds = seconds_per_work(shape, speeds)
    typical = median(seconds.values() or [1])
    return {
        replica: max(1, round(TYPICAL_SLOWNESS * own / typical)) for replica, own in seconds.items()
    }

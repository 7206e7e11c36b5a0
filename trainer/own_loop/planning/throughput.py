"""Estimates of the job's throughput at given TP degrees, before workers are placed. Pure.

Replicas with the same TP degree and speed have the same time per sample (`elastic.planning.pace`),
so they are interchangeable and form one `ReplicaKind`. Queries take the number of replicas of each
kind, so their cost depends on the number of kinds and not on the number of replicas.

With `split_batch_by: speed`, a replica's measured time counts, rounded to tenths of the typical
time. The rounding keeps noisy measurements from causing resharding.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import NamedTuple

from everstep.elastic.planning.job_shape import JobShape, SplitBatchBy
from everstep.elastic.planning.pace import paces
from everstep.elastic.planning.replica_speed import ReplicaSpeed
from everstep.ntp.layout.geometry import ParallelLayout
from everstep.trainer.own_loop.planning.batch_split import (
    Step,
    best_step,
    seconds_per_work,
    step_of,
)
from everstep.trainer.own_loop.planning.ep_group_pace import by_group, group_costs
from everstep.trainer.own_loop.planning.pipeline_pace import Pipeline

TYPICAL_SLOWNESS = 10
"""The value of a typical replica on the integer scale of time per sample. A replica with a value of
20 takes twice as long."""


class ReplicaKind(NamedTuple):
    """The properties of a replica that determine its time per sample.

    `degree` is its TP degree, or 0 if it is dropped. `slowness` rates its measured speed: 10 is
    typical, and 20 takes twice as long. The index `replica` is set only with expert parallelism,
    where replicas are not interchangeable.
    """

    degree: int
    slowness: int = TYPICAL_SLOWNESS
    replica: int = -1


Score = tuple[int, float, float]
"""The sort key of a candidate plan, where larger is better.

It consists of the number of copies of the model (`copies`), the throughput, and the throughput for
an infinite batch."""


def copies(counts: Mapping[ReplicaKind, int]) -> int:
    """Return the number of replicas that train, capped at 2.

    Each replica is a copy of the model, and a lost replica can be restored only from a surviving
    one. So the planner never drops the second replica to gain throughput.
    """
    return min(2, sum(count for kind, count in counts.items() if kind.degree))


@dataclass(frozen=True, slots=True)
class ThroughputModel:
    """A model that estimates the step time from the replicas' TP degrees and speeds.

    `slowness` rates the measured speed of each replica (see `relative_slowness`). `full_rate` is
    the samples per unit of time of the job without failures.
    """

    shape: JobShape
    slowness: Mapping[int, int]
    paces: tuple[float, ...]
    pipeline: Pipeline
    full_rate: float = 0.0

    def kind(self, replica: int, degree: int) -> ReplicaKind:
        """Return the `ReplicaKind` (TP degree and speed) of a replica at a given TP degree."""
        slowness = self.slowness.get(replica, TYPICAL_SLOWNESS)
        return ReplicaKind(degree, slowness, replica if self.shape.ep_groups else -1)

    def count(self, degrees: Mapping[int, int]) -> Counter[ReplicaKind]:
        """Count the replicas by `ReplicaKind` (TP degree and speed), given their TP degrees."""
        return Counter(map(self.kind, degrees, degrees.values()))

    def cost(self, kind: ReplicaKind) -> float:
        """Return the time per sample of a replica with this TP degree and speed."""
        return self.paces[kind.degree] * kind.slowness

    def step(self, counts: Mapping[ReplicaKind, int]) -> Step | None:
        """Return the batch size and step time with the highest throughput for these replicas.

        Returns None if the replicas cannot split the batch.
        """
        costs = self._costs(counts)
        if costs and self.shape.split_batch_by is SplitBatchBy.EQUAL:
            costs = Counter({max(costs): costs.total()})
        fewest = self.shape.fewest_samples(sum(kind.degree * n for kind, n in counts.items()))
        return best_step(fewest, self.shape.global_batch_size, costs, self.pipeline)

    def _costs(self, counts: Mapping[ReplicaKind, int]) -> Counter[float]:
        """Map each time per sample to the number of replicas (or CP groups) that take that long."""
        active = [kind for kind, count in counts.items() if kind.degree and count]
        if self.shape.ep_groups:
            return Counter(self.costs_in_order(active))
        costs = Counter[float]()
        for kind in active:
            costs[self.cost(kind)] += counts[kind]
        return costs

    def costs_in_order(self, kinds: Iterable[ReplicaKind]) -> list[float]:
        """Return the time per sample of each of these replicas, or of their CP groups."""
        if self.shape.ep_groups is None:
            return list(map(self.cost, kinds))
        return group_costs(self.shape, ((k.replica, k.degree, k.slowness) for k in kinds))

    def throughput(self, counts: Mapping[ReplicaKind, int]) -> float:
        """Return the throughput of these replicas, relative to the job without failures."""
        step = self.step(counts)
        throughput = step.rate / self.full_rate if step else 0.0
        # Only a job with missing GPUs may defer samples, which must not make it beat the full job.
        is_rounded = step is not None and step.samples < self.shape.global_batch_size
        return min(1.0, throughput) if is_rounded else throughput

    def score(self, counts: Mapping[ReplicaKind, int]) -> Score:
        """Rate a set of replicas, where higher is better.

        Keeping a second copy of the model matters most, and throughput comes next. The score is all
        zeros if the batch cannot be split among the replicas.
        """
        if not (throughput := self.throughput(counts)):
            return 0, 0.0, 0.0
        endless = sum(n / cost for cost, n in sorted(self._costs(counts).items()))
        active = (kind.replica for kind in counts if kind.degree)
        held = min(2, self.shape.copies_in(active)) if self.shape.ep_groups else copies(counts)
        return held, round(throughput, 12), round(endless / self.full_rate, 9)

    def planned(self, layout: ParallelLayout, split: Sequence[int]) -> float:
        """Return the relative throughput of a layout with these local batch sizes."""
        costs = self.costs_in_order(self.kind(e.replica, e.degree) for e in layout.replicas)
        if self.shape.ep_groups:
            split = list(by_group(self.shape, layout, split))
        return step_of(split, costs, self.pipeline).rate / self.full_rate


def throughput_model(shape: JobShape, slowness: Mapping[int, int]) -> ThroughputModel:
    """Build the model that estimates a job's throughput from its replicas' TP degrees.

    `slowness` rates the measured speed of each replica (see `relative_slowness`).
    """
    model = ThroughputModel(shape, slowness, paces(shape), Pipeline.of(shape))
    known = range(shape.replicas) if shape.ep_groups else list(slowness)[: shape.replicas]
    whole = model.count(dict.fromkeys(known, shape.tensor))
    whole[ReplicaKind(shape.tensor)] += shape.replicas - len(known)
    step = model.step(whole)
    assert step, f"{shape.global_batch_size} samples are too few for {shape.replicas} replicas"
    return replace(model, full_rate=step.rate)


def relative_slowness(shape: JobShape, speeds: Mapping[int, ReplicaSpeed]) -> dict[int, int]:
    """Rate how slow each measured replica is, where the median replica gets `TYPICAL_SLOWNESS`.

    The rating is proportional to the replica's time per unit of work. The result is empty unless
    the job splits its batch by speed.
    """
    seconds = seconds_per_work(shape, speeds)
    typical = median(seconds.values() or [1])
    return {
        replica: max(1, round(TYPICAL_SLOWNESS * own / typical)) for replica, own in seconds.items()
    }

"""How fast the job is with its replicas at certain degrees, before workers are placed.

Pure. A step takes as long as its slowest replica, and a replica's sample as long as the work of its
most loaded slot (`elastic.planning.batch_split`). Atoms are spread evenly, so the degree determines
that work, and replicas of one degree and speed are interchangeable: they are of one `ReplicaKind`.
A question is answered for the number of replicas of each kind, so its cost depends on the number of
kinds, not on that of replicas. All times are whole numbers, so equal times compare equal.

Under `split_batch_by: speed` a replica's measured speed counts, in tenths of the typical time:
state should not move because a measurement is noisy.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import NamedTuple

from everstep.elastic.planning.batch_split import replica_work
from everstep.elastic.planning.job_shape import JobShape, SplitBatchBy
from everstep.elastic.planning.replica_speed import ReplicaSpeed
from everstep.ntp.layout.atoms import AtomCounts, AtomSizes

TYPICAL_SLOWNESS = 10
"""Slowness of a typical replica; one of 20 takes twice as long for the same work."""


class ReplicaKind(NamedTuple):
    """What the planner distinguishes replicas by.

    `degree`: active slots, 0 if it is left out. `slowness`: see TYPICAL_SLOWNESS. `held_degree`:
    the degree at which its survivors hold their state; 0 if no worker is missing, none holds any,
    or memory is unlimited. `nodes`: where others can help it, or it can help others, if the
    placement must respect nodes. `most`: the highest degree that it may get; 0 if it is whole.
    `anywhere`: workers of any node can help it.
    """

    degree: int
    slowness: int = TYPICAL_SLOWNESS
    held_degree: int = 0
    nodes: tuple[int, ...] = ()
    most: int = 0
    anywhere: bool = False


Score = tuple[int, int, float]
"""Larger is better: copies of the state (`copies`), minus the time of a step, samples a second if
the batch were endless."""


def copies(counts: Mapping[ReplicaKind, int]) -> int:
    """Active replicas, at most 2: the last one is what all others are restored from, so a second
    is worth more than the throughput of doing without it."""
    return min(2, sum(count for kind, count in counts.items() if kind.degree))


def fullest_slot(counts: AtomCounts, sizes: AtomSizes, degree: int) -> int:
    """Elements of sharded tensors that the fullest of `degree` slots holds."""
    return sum(-(-counts.of(axis) // degree) * sizes.of(axis) for axis in counts.axes)


def makespan(total: int, replicas: Sequence[tuple[int, int]]) -> int | None:
    """Time until `total` samples are done; `replicas` are (time of a sample, number of replicas).

    Each replica takes at least one sample, and the split is the best possible, that of
    `elastic.planning.batch_split`. None if there are too few samples for that, or no replica.
    """
    number = sum(count for _, count in replicas)
    if not number or number > total:
        return None
    moment = (total - number) / sum(count / cost for cost, count in replicas)
    shares = [max(1, int(moment / cost)) for cost, _ in replicas]
    given = sum(share * count for share, (_, count) in zip(shares, replicas, strict=True))
    end = max(share * cost for share, (cost, _) in zip(shares, replicas, strict=True))
    queue = [
        ((share + 1) * cost, cost, count)
        for share, (cost, count) in zip(shares, replicas, strict=True)
    ]
    heapq.heapify(queue)
    while given < total:
        done, cost, count = queue[0]
        end, given = max(end, done), given + count
        heapq.heapreplace(queue, (done + cost, cost, count))
    return end


@dataclass(frozen=True, slots=True)
class ThroughputModel:
    """Computes the time of a step from the number of replicas of each kind.

    `works[degree]`: time of a sample at typical speed, divided by TYPICAL_SLOWNESS; 0 at degree 0.
    `full_step`: time of a step at full strength.
    """

    works: tuple[int, ...]
    batch: int
    split_batch_by: SplitBatchBy
    full_step: int = 0

    def step(self, counts: Mapping[ReplicaKind, int]) -> int | None:
        """Time of a step; None if these replicas cannot share the batch."""
        costs = [
            (self.works[k.degree] * k.slowness, n) for k, n in counts.items() if k.degree and n
        ]
        if self.split_batch_by is not SplitBatchBy.EQUAL:
            return makespan(self.batch, sorted(costs))
        replicas = sum(count for _, count in costs)
        if not replicas or replicas > self.batch:
            return None
        return -(-self.batch // replicas) * max(costs)[0]

    def throughput(self, counts: Mapping[ReplicaKind, int]) -> float:
        """Samples a second relative to full strength."""
        step = self.step(counts)
        return self.full_step / step if step else 0.0

    def score(self, counts: Mapping[ReplicaKind, int]) -> Score | None:
        """For comparing; None if these replicas cannot share the batch."""
        step = self.step(counts)
        if step is None:
            return None
        rate = sum(
            n / (self.works[k.degree] * k.slowness) for k, n in sorted(counts.items()) if k.degree
        )
        return copies(counts), -step, round(rate * self.full_step / self.batch, 9)


def throughput_model(shape: JobShape, slowness: Mapping[int, int]) -> ThroughputModel:
    """The model of a job; `slowness` is that of `relative_slowness`."""
    works = tuple(
        max(fullest_slot(shape.counts, sizes, degree) for sizes in set(shape.sizes))
        for degree in range(1, shape.tensor + 1)
    )
    whole = Counter(ReplicaKind(shape.tensor, each) for each in slowness.values())
    whole[ReplicaKind(shape.tensor)] += shape.replicas - len(slowness)
    batch = shape.global_batch_size
    model = ThroughputModel((0, *works), batch, shape.split_batch_by)
    full_step = model.step(whole)
    assert full_step, f"{batch} samples are too few for {shape.replicas} replicas"
    return replace(model, full_step=full_step)


def relative_slowness(shape: JobShape, speeds: Mapping[int, ReplicaSpeed]) -> dict[int, int]:
    """How long each measured replica takes for the same work, see TYPICAL_SLOWNESS; empty unless
    the job splits its batch by speed."""
    if shape.split_batch_by is not SplitBatchBy.SPEED or not speeds:
        return {}
    seconds = {
        replica: speed.seconds_per_sample / replica_work(speed.layout, shape.sizes)
        for replica, speed in speeds.items()
    }
    typical = median(seconds.values())
    return {
        replica: max(1, round(TYPICAL_SLOWNESS * own / typical)) for replica, own in seconds.items()
    }


def planned_throughput(
    shape: JobShape, works: Mapping[int, int], split: Sequence[int], slowness: Mapping[int, int]
) -> float:
    """Throughput relative to full strength, of replicas with `works`, as
    `elastic.planning.batch_split.replica_works` has them, and their shares of the batch."""
    slowest = max(
        share * work * slowness.get(replica, TYPICAL_SLOWNESS)
        for share, (replica, work) in zip(split, works.items(), strict=True)
    )
    return throughput_model(shape, slowness).full_step / slowest

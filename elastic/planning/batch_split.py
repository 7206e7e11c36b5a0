"""How many samples a step has, and how many of them each replica takes.

Pure. A step takes as long as its slowest replica (`elastic.planning.pace`). `apportion` gives the
samples out one by one, each to the replica that would finish it first, which makes the step as
short as it can be. A replica takes at least one sample, as it takes part in every step. Only the
rest of an interrupted step may leave nothing for a replica (`elastic.planning.kept_gradients`).
Measured speeds (`elastic.planning.replica_speed`) replace the paces where the job splits by speed.

Shares are whole samples: whole microbatches could leave a replica at degree 3 of 4 with half or all
of a full share. So if one of 128 replicas can do 10 of its 32 samples less, ten others take 33, and
all wait for them. A job with a *tolerance* leaves such samples to the next step (`best_step`).
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from statistics import median
from typing import NamedTuple

from everstep.elastic.planning.ep_group_pace import by_replica, group_costs
from everstep.elastic.planning.job_shape import JobShape, SplitBatchBy
from everstep.elastic.planning.pace import NO_PIPELINE, Pipeline, paces
from everstep.elastic.planning.replica_speed import ReplicaSpeed
from everstep.ntp.layout.geometry import ParallelLayout


class Step(NamedTuple):
    """So many `samples` are done in that `time`."""

    samples: int
    time: float

    @property
    def rate(self) -> float:
        """Samples in a unit of time."""
        return self.samples / self.time


def split_batch(
    shape: JobShape, layout: ParallelLayout, speeds: Mapping[int, ReplicaSpeed]
) -> tuple[int, ...]:
    """Samples per replica, in the order of `layout`, such that most are done in a second.

    `speeds` are those of the replicas that have been measured. Raises ValueError as `apportion`.
    """
    costs, pipeline = sample_costs(shape, layout, speeds), Pipeline.of(shape)
    samples = shape.global_batch_size
    fewest = shape.fewest_samples(sum(each.degree for each in layout.replicas))
    if fewest < samples and (step := best_step(fewest, samples, Counter(costs), pipeline)):
        samples = step.samples
    count, rest = divmod(samples, size := shape.micro_batch_size)
    if shape.fixed_microbatches and not rest and count >= len(costs):
        return by_replica(shape, layout, tuple(size * each for each in apportion(count, costs)))
    return by_replica(shape, layout, apportion(samples, costs, pipeline=pipeline))


def apportion(
    total: int, costs: Sequence[float], least: int = 1, pipeline: Pipeline = NO_PIPELINE
) -> tuple[int, ...]:
    """Shares of `total` samples that minimise the largest ``cost * pipeline.span(share)``; each at
    least `least`.

    `costs` are the paces of the replicas, in any unit; with equal costs the shares differ by at
    most one. Ties go to the earlier replica. Shares add up to `total`; the time of the computation
    does not depend on it. Raises ValueError if there are no replicas, fewer samples than they take
    at least, or a cost that is not positive.
    """
    if not costs or len(costs) * least > total:
        raise ValueError(
            f"{total} samples cannot give each of {len(costs)} replicas {least} or more; use 1 to "
            f"{total // max(1, least)} replicas, or raise the global batch size"
        )
    if not all(cost > 0 for cost in costs):
        raise ValueError(f"costs {tuple(costs)} must all be above 0")
    step, by_cost, last = next(_handed_out(total, Counter(costs), least, pipeline))
    shares = [by_cost[cost] for cost in costs]
    tied = [replica for replica, cost in enumerate(costs) if cost in last]
    for replica in tied[len(tied) - (step.samples - total) :]:
        shares[replica] -= 1
    return tuple(shares)


def best_step(
    fewest: int, most: int, costs: Mapping[float, int], pipeline: Pipeline = NO_PIPELINE
) -> Step | None:
    """The step of `fewest` to `most` samples with the highest rate, and the largest of several.

    `costs` counts the replicas of each pace. None if there are none, or more than samples.
    """
    replicas = sum(costs.values())
    if not 0 < replicas <= most:
        return None
    steps = []
    for (samples, time), _, _ in _handed_out(max(fewest, replicas), costs, 1, pipeline):
        steps.append(Step(min(samples, most), time))
        if samples >= most:
            break
    return max(reversed(steps), key=lambda step: step.rate)


def _handed_out(
    first: int, costs: Mapping[float, int], least: int, pipeline: Pipeline
) -> Iterator[tuple[Step, Mapping[float, int], Collection[float]]]:
    """Each moment at which replicas finish a sample, once `first` samples are done: the step that
    ends then, the share of a replica of each cost, and the costs of those that finish."""
    # Whatever is done by some moment comes first in any order of giving out. At this moment it is
    # never more than `first`, as max(least, floor(x)) <= least + x, and most of it.
    moment = (first - least * sum(costs.values())) / sum(n / cost for cost, n in costs.items())
    shares = {cost: max(least, pipeline.within(moment / cost)) for cost in costs}
    done = sum(shares[cost] * count for cost, count in costs.items())
    end = max(cost * pipeline.span(share) for cost, share in shares.items())
    queue = sorted((cost * pipeline.span(share + 1), cost) for cost, share in shares.items())
    last = set[float]()
    while True:
        if done >= first:
            yield Step(done, end), shares, last
        moment, last = queue[0][0], set()
        while queue[0][0] == moment:
            last.add(cost := queue[0][1])
            shares[cost] += 1
            done += costs[cost]
            heapq.heapreplace(queue, (cost * pipeline.span(shares[cost] + 1), cost))
        end = max(end, moment)


def step_of(shares: Sequence[int], costs: Sequence[float], pipeline: Pipeline) -> Step:
    """The step in which replicas of these paces take these shares."""
    pairs = set(zip(shares, costs, strict=True))
    return Step(sum(shares), max(cost * pipeline.span(share) for share, cost in pairs))


def split_reason(
    shape: JobShape, split: Collection[int], speeds: Mapping[int, ReplicaSpeed]
) -> str:
    """The split in words, for a plan's reason."""
    fewest, most, left = min(split), max(split), shape.global_batch_size - sum(split)
    waiting = f"; a step leaves {left} of {shape.global_batch_size} to the next" if left else ""
    if fewest == most:
        return f"{most} samples a replica{waiting}"
    match shape.split_batch_by:
        case SplitBatchBy.EQUAL:
            why = "as even as they divide"
        case SplitBatchBy.DEGREE:
            why = "by degree, as measured" if shape.calibration else "by degree"
        case SplitBatchBy.SPEED:
            why = "by speed" if speeds else "by degree, as no speed is measured yet"
    return f"{fewest} to {most} samples a replica, {why}{waiting}"


def sample_costs(
    shape: JobShape, layout: ParallelLayout, speeds: Mapping[int, ReplicaSpeed]
) -> tuple[float, ...]:
    """The pace by which each replica of `layout`, or context group, gets samples; the unit depends
    on `split_batch_by`.

    By speed: the measured seconds, scaled to the present degree. A replica without a measurement
    has the median speed of the others; if there is none, the degree decides.
    """
    if shape.ep_groups is not None:
        costs = group_costs(shape, ((each.replica, each.degree, 1) for each in layout.replicas))
        return (1,) * len(costs) if shape.split_batch_by is SplitBatchBy.EQUAL else tuple(costs)
    if shape.split_batch_by is SplitBatchBy.EQUAL:
        return (1,) * len(layout.replicas)
    by_degree, measured = paces(shape), seconds_per_work(shape, speeds)
    typical = median(measured.values()) if measured else 1
    return tuple(by_degree[r.degree] * measured.get(r.replica, typical) for r in layout.replicas)


def seconds_per_work(shape: JobShape, speeds: Mapping[int, ReplicaSpeed]) -> dict[int, float]:
    """What each measured replica takes for a unit of pace; empty unless the job splits by speed."""
    if shape.split_batch_by is not SplitBatchBy.SPEED:
        return {}
    by_degree = paces(shape)
    return {
        r: each.seconds_per_sample / by_degree[each.layout.degree] for r, each in speeds.items()
    }

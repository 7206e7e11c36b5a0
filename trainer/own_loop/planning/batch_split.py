"""The size of a step's batch, and its split into the local batches of the replicas. Pure.

A step takes as long as its slowest replica (`elastic.planning.pace`). `apportion` assigns the
samples one by one, each to the replica that would finish it first, which minimizes the step time.
Every replica gets at least one sample, because it takes part in every step. Only the remainder of
an interrupted step may leave a replica without samples
(`trainer.own_loop.planning.kept_gradients`). If the job splits by speed, measured speeds
(`replica_speeds`) replace the estimated times.

Local batches are counted in samples, because whole microbatches could leave a replica at TP3 of TP4
with either half or all of a full local batch. Even so, if one of 128 replicas must give up 10 of
its 32 samples, ten others take 33, and all replicas wait for those ten. A job with a batch
tolerance defers such samples to the next step (`best_step`).
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from statistics import median
from typing import NamedTuple

from everstep.elastic.planning.job_shape import JobShape, SplitBatchBy
from everstep.elastic.planning.pace import paces
from everstep.elastic.planning.replica_speed import ReplicaSpeed
from everstep.health.formatting import counted
from everstep.ntp.layout.geometry import ParallelLayout
from everstep.trainer.own_loop.planning.ep_group_pace import by_replica, group_costs
from everstep.trainer.own_loop.planning.pipeline_pace import NO_PIPELINE, Pipeline


class Step(NamedTuple):
    """The number of samples in a step, and the time that the step takes."""

    samples: int
    time: float

    @property
    def rate(self) -> float:
        """The samples per unit of time."""
        return self.samples / self.time


def split_batch(
    shape: JobShape, layout: ParallelLayout, speeds: Mapping[int, ReplicaSpeed]
) -> tuple[int, ...]:
    """Return the local batch sizes that maximize throughput, in the order of `layout`.

    `speeds` covers the replicas that have been measured. Raises ValueError like `apportion`.
    """
    costs, pipeline = sample_costs(shape, layout, speeds), Pipeline.of(shape)
    samples = shape.global_batch_size
    fewest = shape.fewest_samples(sum(replica.degree for replica in layout.replicas))
    if fewest < samples and (step := best_step(fewest, samples, Counter(costs), pipeline)):
        samples = step.samples
    count, rest = divmod(samples, size := shape.micro_batch_size)
    if shape.fixed_microbatches and not rest and count >= len(costs):
        return by_replica(shape, layout, tuple(size * part for part in apportion(count, costs)))
    return by_replica(shape, layout, apportion(samples, costs, pipeline=pipeline))


def apportion(
    total: int, costs: Sequence[float], least: int = 1, pipeline: Pipeline = NO_PIPELINE
) -> tuple[int, ...]:
    """Split `total` samples into local batches of at least `least`, minimizing the step time.

    The step time is the largest ``cost * pipeline.span(local_batch)``. `costs` has each replica's
    time per sample, in any unit. With equal costs, the local batches differ by at most one, and
    ties go to the earlier replica. The running time of this function does not depend on `total`.
    Raises ValueError if there are no replicas, too few samples, or a cost that is not positive.
    """
    if not costs or len(costs) * least > total:
        raise ValueError(
            f"A batch of {total} samples cannot give each of {len(costs)} replicas at least "
            f"{least}. Use 1 to {total // max(1, least)} replicas, or raise the global batch size."
        )
    if not all(cost > 0 for cost in costs):
        raise ValueError(f"All costs must be above 0, but they are {tuple(costs)}.")
    step, by_cost, last = next(_handed_out(total, Counter(costs), least, pipeline))
    shares = [by_cost[cost] for cost in costs]
    tied = [replica for replica, cost in enumerate(costs) if cost in last]
    for replica in tied[len(tied) - (step.samples - total) :]:
        shares[replica] -= 1
    return tuple(shares)


def best_step(
    fewest: int, most: int, costs: Mapping[float, int], pipeline: Pipeline = NO_PIPELINE
) -> Step | None:
    """Return the global batch size with the highest throughput, and its step time.

    Sizes from `fewest` to `most` are tried, and ties go to the largest. `costs` maps a time per
    sample to the number of replicas that take that long. Returns None if there are no replicas, or
    more replicas than samples.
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
    """Yield the best split among the replicas for growing global batch sizes, from `first` on.

    Each added sample goes to the replica that would finish it first, and replicas that tie get one
    each. Equally fast replicas are treated as one class, identified by their time per sample.
    `costs` has the number of replicas in each class. Each item is a tuple of:

    - the size and duration of the step,
    - the local batch size of each class,
    - the classes that got the latest samples.
    """
    # Skip ahead, as the samples that are done by a given moment are always assigned first. By this
    # moment most of `first` are done, but never more, because max(least, floor(x)) <= least + x.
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
    """Return a step's size and duration, given each replica's time per sample and local batch."""
    pairs = set(zip(shares, costs, strict=True))
    return Step(sum(shares), max(cost * pipeline.span(share) for share, cost in pairs))


def split_reason(
    shape: JobShape, split: Collection[int], speeds: Mapping[int, ReplicaSpeed]
) -> str:
    """Describe how the batch is split among the replicas, for the explanation of a plan."""
    fewest, most, left = min(split), max(split), shape.global_batch_size - sum(split)
    deferred = f"; each step defers {left} of {shape.global_batch_size} samples" if left else ""
    if fewest == most:
        return f"{counted(most, 'sample')} per replica{deferred}"
    match shape.split_batch_by:
        case SplitBatchBy.EQUAL:
            why = "as evenly as possible"
        case SplitBatchBy.DEGREE:
            why = "by the measured speed of each TP degree" if shape.calibration else "by TP degree"
        case SplitBatchBy.SPEED:
            why = "by speed" if speeds else "by TP degree until speeds are measured"
    return f"{fewest} to {most} samples per replica, split {why}{deferred}"


def sample_costs(
    shape: JobShape, layout: ParallelLayout, speeds: Mapping[int, ReplicaSpeed]
) -> tuple[float, ...]:
    """Return each replica's or CP group's time per sample, which determines its local batch size.

    The unit depends on the setting `split_batch_by`. If the job splits by speed, the time is the
    measured seconds, scaled to the current TP degree. A replica without a measurement gets the
    median speed of the others. If no replica has a measurement, the time is estimated from the TP
    degree.
    """
    if shape.ep_groups is not None:
        costs = group_costs(shape, ((r.replica, r.degree, 1) for r in layout.replicas))
        return (1,) * len(costs) if shape.split_batch_by is SplitBatchBy.EQUAL else tuple(costs)
    if shape.split_batch_by is SplitBatchBy.EQUAL:
        return (1,) * len(layout.replicas)
    by_degree, measured = paces(shape), seconds_per_work(shape, speeds)
    typical = median(measured.values()) if measured else 1
    return tuple(by_degree[r.degree] * measured.get(r.replica, typical) for r in layout.replicas)


def seconds_per_work(shape: JobShape, speeds: Mapping[int, ReplicaSpeed]) -> dict[int, float]:
    """Return each replica's measured time per sample, divided by the estimated work per sample.

    The result is empty unless the job sizes its local batches by measured speed.
    """
    if shape.split_batch_by is not SplitBatchBy.SPEED:
        return {}
    by_degree = paces(shape)
    return {
        r: speed.seconds_per_sample / by_degree[speed.layout.degree] for r, speed in speeds.items()
    }

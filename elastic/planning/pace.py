"""A model of the time that a replica takes for its samples: ``pace * span(samples)``. Pure.

The *pace* is the time per sample in the slowest pipeline stage. The TP ranks of a stage wait for
each other after the attention and after the MLP, so each sharded dimension takes as long as the
rank with the most sharding units (atoms). Atoms are spread evenly, so the pace follows from the TP
degree. With eight KV groups, TP7 takes twice as long as TP8 for the attention, and 8/7 as long for
the MLP. Times are counted in multiplications. Communication and norms are ignored, and the
resulting error is measured (`calibrated`).

The *span* is the number of samples plus the pipeline bubble. With balanced stages and microbatches
of one sample, it is ``samples + (stages - 1) / chunks`` (Narayanan et al. 2021, "Efficient
large-scale language model training on GPU clusters using Megatron-LM", section 2.2).
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import accumulate
from statistics import median

from everstep.elastic.planning.job_shape import JobShape
from everstep.ntp.layout.atoms import AtomCounts, AtomSizes
from everstep.ntp.layout.geometry import ShardMap
from everstep.ntp.layout.micro_batches import micro_batch_size

# The steps and the seconds that a plan must run before its measured speeds are trusted.
MEASURED_STEPS = 20
MEASURED_SECONDS = 60.0

NOISE = 1.05
"""The factor by which a measured time per sample must differ from the estimate to replace it."""


@dataclass(frozen=True, slots=True)
class Pipeline:
    """A model of how long a replica's pipeline takes for a number of samples.

    `fill` is the time that a sample spends outside the slowest stage, divided by its time in that
    stage. `most` is the largest microbatch size.
    """

    fill: float = 0.0
    stages: int = 1
    chunks: int = 1
    most: int = 1

    @classmethod
    def of(cls, shape: JobShape) -> Pipeline:
        """Build the timing model of a job's pipeline, with all stages at the full TP degree."""
        ep_groups = shape.ep_groups
        works = [
            stage_pace(shape.counts, work, shape.tensor)
            + (ep_groups.atoms * work.of(ep_groups.axis) // shape.tensor if ep_groups else 0)
            for work in shape.stage_works
        ]
        return cls(sum(works) / max(works) - 1, shape.stages, shape.chunks, shape.micro_batch_size)

    def span(self, samples: int) -> float:
        """Return the pipeline's time for this many samples, including the pipeline bubble.

        The unit is the time that the slowest stage takes for one sample.
        """
        if not self.fill:
            return samples
        size = micro_batch_size(samples, self.most, self.stages, self.chunks)
        # With too few microbatches to keep a stage busy, the first one's latency dominates.
        alone = size * (1 + self.fill) + (samples - size) / self.chunks
        return max(samples + size * self.fill / self.chunks, alone)

    def within(self, span: float) -> int:
        """Return how many samples the pipeline can finish in the time `span`, bubble included.

        The unit is the time that the slowest pipeline stage takes for one sample.
        """
        if not self.fill:
            return int(span)
        return bisect_right(range(int(span) + 1), span, key=self.span) - 1


NO_PIPELINE = Pipeline()


def paces(shape: JobShape) -> tuple[float, ...]:
    """Return a replica's time per sample, indexed by TP degree. It is 0 at degree 0."""
    measured = dict(shape.calibration)
    stages = set(shape.stage_works)
    from_full = (
        measured.get(degree, 1) * max(stage_pace(shape.counts, work, degree) for work in stages)
        for degree in range(shape.tensor, 0, -1)
    )
    # A lower degree never counts as faster, even if measured so, or it would never grow again.
    return 0, *reversed([*accumulate(from_full, max)])


def calibrated(shape: JobShape, measured: Iterable[tuple[int, float]]) -> JobShape:
    """Return the `JobShape` with its estimated times per sample corrected by measurements.

    `measured` has the TP degree and the seconds per sample of each replica. Reduced-TP replicas are
    compared with replicas at full TP, so both kinds are needed. Returns `shape` itself if its
    estimates are accurate.
    """
    used = paces(shape)
    factors = dict(shape.calibration)
    ratios: defaultdict[int, list[float]] = defaultdict(list)
    for degree, seconds in measured:
        ratios[degree].append(seconds / used[degree])
    if not (whole := ratios.pop(shape.tensor, None)):
        return shape
    errors = {degree: median(values) / median(whole) for degree, values in ratios.items()}
    modelled = paces(replace(shape, calibration=()))
    for degree, error in errors.items():
        pace = max(used[degree] * error, used[shape.tensor])
        if not 1 / NOISE <= pace / used[degree] <= NOISE:
            factors[degree] = pace / modelled[degree]
    calibration = tuple(sorted(factors.items()))
    return shape if calibration == shape.calibration else replace(shape, calibration=calibration)


def fullest_slot(counts: AtomCounts, sizes: AtomSizes, degree: int) -> int:
    """Return the load of the busiest possible TP rank at this TP degree.

    That rank has the largest shard of every sharded dimension. The load is in the unit of `sizes`:
    parameters or multiplications.
    """
    return sum(-(-counts.of(axis) // degree) * sizes.of(axis) for axis in counts.axes)


def slot_work(shards: ShardMap, slot: int, sizes: AtomSizes) -> int:
    """Return the load of the TP rank `slot`, or 0 if that rank has no worker.

    The load is in the unit of `sizes`: parameters or multiplications.
    """
    return sum(
        shards.local_atoms(axis_shards.axis, slot) * sizes.of(axis_shards.axis)
        for axis_shards in shards.axes
    )


def stage_pace(counts: AtomCounts, work: AtomSizes, degree: int) -> int:
    """Return the time per sample of a pipeline stage with this work and TP degree."""
    return fullest_slot(counts, work, degree) + work.replicated

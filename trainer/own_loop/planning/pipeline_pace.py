"""A model of the time that a replica takes for its samples: ``pace * span(samples)``. Pure.

`elastic.planning.pace` estimates the pace, and `calibrated` corrects it by measurements.

The *span* is the number of samples plus the pipeline bubble. With balanced stages and microbatches
of one sample, it is ``samples + (stages - 1) / chunks`` (Narayanan et al. 2021, "Efficient
large-scale language model training on GPU clusters using Megatron-LM", section 2.2).
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, replace
from statistics import median

from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.planning.pace import NOISE, paces, stage_pace
from everstep.ntp.uneven.layout.micro_batches import micro_batch_size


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

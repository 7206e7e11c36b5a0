"""How long a replica takes for its samples: ``pace * span(samples)``. Pure.

*Pace* is the time of a sample in the slowest stage. The slots of a stage wait for each other behind
the attention and behind the MLP, so each axis takes as long as the slot with most of its atoms.
Atoms are spread evenly, so the degree decides that: seven slots for eight KV groups take twice as
long for the attention as eight, and 8/7 for the MLP. Times are counted in multiplications; messages
and norms are left out, and what that makes wrong is measured (`calibrated`).

*Span* is the samples, and the time in which a pipeline fills and drains: with stages that are alike
and microbatches of one sample ``samples + (stages - 1) / chunks`` (Narayanan et al. 2021,
"Efficient large-scale language model training on GPU clusters using Megatron-LM", section 2.2).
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

NOISE = 1.05
"""A measured pace counts if it differs by more than this factor from the one that is used."""


@dataclass(frozen=True, slots=True)
class Pipeline:
    """A sample takes `fill` times as long in all other stages as in the slowest one. `most` are
    the samples of a microbatch."""

    fill: float = 0.0
    stages: int = 1
    chunks: int = 1
    most: int = 1

    @classmethod
    def of(cls, shape: JobShape) -> Pipeline:
        """That of a job, with its stages as they are at full degree."""
        ep_groups = shape.ep_groups
        works = [
            stage_pace(shape.counts, each, shape.tensor)
            + (ep_groups.atoms * each.of(ep_groups.axis) // shape.tensor if ep_groups else 0)
            for each in shape.stage_works
        ]
        return cls(sum(works) / max(works) - 1, shape.stages, shape.chunks, shape.micro_batch_size)

    def span(self, samples: int) -> float:
        """The time for so many samples, in units of the pace; at least their number."""
        if not self.fill:
            return samples
        size = micro_batch_size(samples, self.most, self.stages, self.chunks)
        # Too few microbatches keep no stage busy: then the way of the first one counts.
        alone = size * (1 + self.fill) + (samples - size) / self.chunks
        return max(samples + size * self.fill / self.chunks, alone)

    def within(self, span: float) -> int:
        """The most samples that take no longer."""
        if not self.fill:
            return int(span)
        return bisect_right(range(int(span) + 1), span, key=self.span) - 1


NO_PIPELINE = Pipeline()


def paces(shape: JobShape) -> tuple[float, ...]:
    """The pace of a replica by its degree; 0 at degree 0."""
    measured, stages = dict(shape.calibration), set(shape.stage_works)
    from_full = (
        measured.get(degree, 1) * max(stage_pace(shape.counts, each, degree) for each in stages)
        for degree in range(shape.tensor, 0, -1)
    )
    # Whatever was measured: a replica that seemed faster with fewer slots would never grow again.
    return 0, *reversed([*accumulate(from_full, max)])


def calibrated(shape: JobShape, measured: Iterable[tuple[int, float]]) -> JobShape:
    """The job with the paces that its replicas have: the degree of each, and its seconds a sample.

    Reduced replicas are held against whole ones, so nothing is learnt without both. Returns `shape`
    itself if its paces hold.
    """
    used, factors = paces(shape), dict(shape.calibration)
    ratios: defaultdict[int, list[float]] = defaultdict(list)
    for degree, seconds in measured:
        ratios[degree].append(seconds / used[degree])
    if not (whole := ratios.pop(shape.tensor, None)):
        return shape
    errors = {degree: median(each) / median(whole) for degree, each in ratios.items()}
    modelled = paces(replace(shape, calibration=()))
    for degree, error in errors.items():
        pace = max(used[degree] * error, used[shape.tensor])
        if not 1 / NOISE <= pace / used[degree] <= NOISE:
            factors[degree] = pace / modelled[degree]
    calibration = tuple(sorted(factors.items()))
    return shape if calibration == shape.calibration else replace(shape, calibration=calibration)


def fullest_slot(counts: AtomCounts, sizes: AtomSizes, degree: int) -> int:
    """Elements, or work, of the most atoms that one of `degree` slots has on each axis."""
    return sum(-(-counts.of(axis) // degree) * sizes.of(axis) for axis in counts.axes)


def slot_work(shards: ShardMap, slot: int, sizes: AtomSizes) -> int:
    """Elements, or work, of the atoms of `slot`; 0 if it is vacant."""
    return sum(shards.local_atoms(each.axis, slot) * sizes.of(each.axis) for each in shards.axes)


def stage_pace(counts: AtomCounts, work: AtomSizes, degree: int) -> int:
    """The pace of a stage with that `work`."""
    return fullest_slot(counts, work, degree) + work.replicated

"""A model of a replica's pace, from the sharding of its layers. Pure.

The *pace* is the time per sample in the slowest pipeline stage. The TP ranks of a stage wait for
each other after the attention and after the MLP, so each sharded dimension takes as long as the
rank with the most sharding units (atoms). Atoms are spread evenly, so the pace follows from the TP
degree. With eight KV groups, TP7 takes twice as long as TP8 for the attention, and 8/7 as long for
the MLP. Times are counted in multiplications. Communication and norms are ignored.
"""

from __future__ import annotations

from itertools import accumulate

from everstep.elastic.planning.job_shape import JobShape
from everstep.ntp.layout.atoms import AtomCounts, AtomSizes
from everstep.ntp.layout.geometry import ShardMap

# The steps and the seconds that a plan must run before its measured speeds are trusted.
MEASURED_STEPS = 20
MEASURED_SECONDS = 60.0

NOISE = 1.05
"""The factor by which a measured time per sample must differ from the estimate to replace it."""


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

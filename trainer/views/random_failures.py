"""Draws the GPUs that fail in a forecast of `everstep plan`."""

from __future__ import annotations

from random import Random

from everstep.elastic.planning.job_shape import JobShape
from everstep.ntp.layout.groups import Coordinate


def random_coordinates(shape: JobShape, lost: int, seed: int) -> list[Coordinate]:
    """Return the replica, pipeline stage and TP rank of `lost` randomly chosen workers."""
    slots = (divmod(n, shape.tensor) for n in Random(seed).sample(range(shape.workers), lost))
    return sorted(Coordinate(*divmod(group, shape.stages), slot) for group, slot in slots)

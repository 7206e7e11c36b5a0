"""Removes details that the controller does not use from a node's reports, so that they compress.

Straggler detection needs each rank's own time, but few of its digits. Of GPU memory, plans and the
step log need only the highest use.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection
from typing import TypeVar, cast

from msgspec import Struct
from msgspec.structs import replace

from everstep.elastic.protocol.messages import StepDone

BITS = 12
"""The significant bits of a duration, which is then off by at most 0.025%."""
Row = TypeVar("Row", bound=Struct)


def thinned(rows: Collection[Row]) -> tuple[Row, ...]:
    """Thin out reports or statuses. Only the newest plan's fullest GPU keeps its reading."""
    readings = [getattr(row, "memory", None) for row in rows]
    fullest = max(filter(None, readings), key=lambda it: (it.generation, -it.free), default=None)
    peaks = Counter[tuple[int, int]]()
    for row in rows:
        if isinstance(row, StepDone) and row.peak_memory_bytes:
            step = row.generation, row.step
            peaks[step] = max(peaks[step], row.peak_memory_bytes)
    result = []
    for row, reading in zip(rows, readings, strict=True):
        kept = row if reading is None or reading is fullest else replace(row, memory=None)
        # The step log shows the awaited reports, and jobs without GPUs are small.
        if isinstance(kept, StepDone) and kept.peak_memory_bytes and not kept.awaited:
            kept = cast(Row, _coarse(kept, peaks[kept.generation, kept.step]))
        result.append(kept)
    return tuple(result)


def _coarse(done: StepDone, peak_of_node: int) -> StepDone:
    seconds = done.compute_seconds
    return replace(
        done,
        started_at=_rounded(done.started_at, seconds),
        compute_seconds=_rounded(seconds, seconds),
        at=_rounded(done.at, seconds),
        own_seconds=_rounded(done.own_seconds, done.own_seconds),
        peak_memory_bytes=peak_of_node,
    )


def _rounded(value: float, duration: float) -> float:
    """Round a value to the last significant bit of `duration`."""
    return value - math.remainder(value, math.ldexp(1.0, math.frexp(duration)[1] - BITS))

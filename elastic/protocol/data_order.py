"""Which samples a step takes when some are left out, or left to the next step. Pure.

The samples of a job come in one order: step s takes those of *data step* s, a function of the seed.
Data steps may be left out, as they did harm. Then each step takes the next one that is not, so all
later steps move up, and no sample is used twice.

With `train.batch_tolerance` steps may be smaller than data steps. Each goes on where the one before
it ended, so it *lags* by all that was left before it, and has parts of two data steps.
"""

from __future__ import annotations

from collections.abc import Iterable

from everstep.ntp.layout.ranges import Range


def data_step(step: int, left_out: Iterable[Range]) -> int:
    """The data step that `step` takes; `left_out` are disjoint, in order."""
    for part in left_out:
        if part.start > step:
            break
        step += len(part)
    return step


def data_parts(
    step: int, lag: int, indices: Iterable[int], batch: int, left_out: Iterable[Range]
) -> dict[int, dict[int, int]]:
    """Where these samples of a step are: by data step of `batch` samples, their index in that."""
    parts: dict[int, dict[int, int]] = {}
    for index in indices:
        full, within = divmod(step * batch - lag + index, batch)
        parts.setdefault(full, {})[index] = within
    return {data_step(full, left_out): part for full, part in parts.items()}


def merged(left_out: Iterable[Range]) -> tuple[Range, ...]:
    """The same data steps as disjoint ranges, in order."""
    result: list[Range] = []
    for part in sorted(left_out):
        if result and part.start <= result[-1].stop:
            before = result.pop()
            part = Range(before.start, max(before.stop, part.stop))
        result.append(part)
    return tuple(result)

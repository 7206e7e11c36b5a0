"""The mapping from training steps to samples when samples are skipped or deferred.

A job's samples have a fixed order. Step s normally uses the samples of *data step* s, which depend
only on the seed. Harmful data steps can be skipped. Each step then uses the next data step that is
not skipped, so all later data moves up and no sample is used twice.

With `train.batch_tolerance`, a step may have fewer samples than a data step. Each step starts where
the previous one ended, so it *lags* by all samples deferred so far and spans two data steps.
"""

from __future__ import annotations

from collections.abc import Iterable

from everstep.ntp.layout.ranges import Range


def data_step(step: int, left_out: Iterable[Range]) -> int:
    """Return the index of the global batch (data step) that `step` trains on, after any skips.

    The skipped ranges must be disjoint and sorted.
    """
    for part in left_out:
        if part.start > step:
            break
        step += len(part)
    return step


def data_parts(
    step: int, lag: int, indices: Iterable[int], batch: int, left_out: Iterable[Range]
) -> dict[int, dict[int, int]]:
    """Find a step's samples in the data set, viewed as a sequence of global batches.

    The result is ``{index of a global batch: {sample's index in the step: its index in that
    batch}}``.
    """
    parts: dict[int, dict[int, int]] = {}
    for index in indices:
        full, within = divmod(step * batch - lag + index, batch)
        parts.setdefault(full, {})[index] = within
    return {data_step(full, left_out): part for full, part in parts.items()}


def merged(left_out: Iterable[Range]) -> tuple[Range, ...]:
    """Merge ranges of global batch indices (data steps) into disjoint, sorted ranges."""
    result: list[Range] = []
    for part in sorted(left_out):
        if result and part.start <= result[-1].stop:
            before = result.pop()
            part = Range(before.start, max(before.stop, part.stop))
        result.append(part)
    return tuple(result)

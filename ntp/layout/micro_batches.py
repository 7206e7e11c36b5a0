"""The order in which microbatches pass the pipeline stages, and how many of them a stage keeps.

Pure. The schedules are megatron-core's. The interleaved one takes a *group* of microbatches through
one chunk after the other, and then the next group. Each group must have a microbatch for each
stage, and the larger it is, the more activations the stages keep. After a failure the number of
microbatches is whatever the batch split gives, so the group is the smallest that is allowed for it.
A replica with fewer microbatches than stages adds empty ones, of which nothing is computed or sent.
"""

from __future__ import annotations

from collections.abc import Sequence


def micro_batch_size(samples: int, most: int, stages: int, chunks: int) -> int:
    """The samples of a replica's first microbatch: `most`, or fewer where that fills the stages of
    an interleaved schedule."""
    return min(most, samples if chunks == 1 else max(1, samples // stages), samples)


def micro_batch_sizes(samples: int, most: int, stages: int, chunks: int) -> list[int]:
    """Those of each microbatch. The last one may be smaller."""
    size = micro_batch_size(samples, most, stages, chunks)
    return [min(size, samples - start) for start in range(0, samples, size or 1)]


def group_size(count: int, stages: int) -> int:
    """The smallest group for `count` microbatches that leaves no rest of fewer than `stages`."""
    allowed = (size for size in range(stages, count + 1) if not 0 < count % size < stages)
    return next(allowed, stages)


def arrivals(sizes: Sequence[int], group: int, chunks: int) -> list[int]:
    """The `sizes` of microbatches in the order in which they come to `chunks` chunks of a stage,
    forward or backward."""
    groups = (sizes[start : start + group] for start in range(0, len(sizes), group))
    return [size for each in groups for _ in range(chunks) for size in each]


def in_flight(count: int, stages: int, chunks: int) -> float:
    """Of how many of `count` microbatches the first stage keeps the activations at once; no other
    one keeps more. Those of one chunk count ``1 / chunks``."""
    if chunks == 1:
        return min(count, stages)
    warmup = 2 * (stages - 1) + (chunks - 1) * group_size(count, stages)
    return min(count, (warmup + 1) / chunks)


def most_in_flight(count: int, stages: int, chunks: int) -> float:
    """The most that is `in_flight` of up to `count` microbatches: a step that goes on after a
    failure may have any fewer."""
    return max(in_flight(fewer, stages, chunks) for fewer in range(count + 1))

"""The order of microbatches in a pipeline, and the number that a stage keeps in flight. Pure.

The schedules are megatron-core's. The interleaved schedule runs a *group* of microbatches through
one model chunk after another, and then starts the next group. A group needs at least one microbatch
per stage, and larger groups make the stages keep more activations. After a failure, the batch split
can give any number of microbatches, so the group size is the smallest that is valid for that
number. A replica with fewer microbatches than stages adds empty ones, for which nothing is computed
or sent.
"""

from __future__ import annotations

from collections.abc import Sequence

from everstep.ntp.layout.micro_batches import is_valid_group


def micro_batch_size(samples: int, most: int, stages: int, chunks: int) -> int:
    """Return the size of a replica's first microbatch, which is at most `most`.

    An interleaved schedule needs at least one microbatch per pipeline stage, which may require a
    smaller size.
    """
    return min(most, samples if chunks == 1 else max(1, samples // stages), samples)


def micro_batch_sizes(samples: int, most: int, stages: int, chunks: int) -> list[int]:
    """Return the size of each microbatch of a replica. The last one may be smaller."""
    size = micro_batch_size(samples, most, stages, chunks)
    return [min(size, samples - start) for start in range(0, samples, size or 1)]


def group_size(count: int, stages: int) -> int:
    """Return the smallest microbatch group size for the interleaved pipeline schedule.

    Every group must have at least `stages` microbatches.
    """
    allowed = (size for size in range(stages, count + 1) if is_valid_group(size, count, stages))
    return next(allowed, stages)


def arrivals(sizes: Sequence[int], group: int, chunks: int) -> list[int]:
    """Return the microbatch sizes in the order in which an interleaved pipeline stage runs them.

    Each `group` of microbatches is repeated for each of the stage's `chunks` virtual stages. The
    order is the same for the forward and the backward pass.
    """
    groups = (sizes[start : start + group] for start in range(0, len(sizes), group))
    return [size for members in groups for _ in range(chunks) for size in members]


def in_flight(count: int, stages: int, chunks: int) -> float:
    """Return the peak number of microbatches whose activations the first pipeline stage stores.

    The step has `count` microbatches, and no other stage stores more. The activations of one
    virtual stage count as ``1 / chunks`` of a microbatch.
    """
    if chunks == 1:
        return min(count, stages)
    warmup = 2 * (stages - 1) + (chunks - 1) * group_size(count, stages)
    return min(count, (warmup + 1) / chunks)


def most_in_flight(count: int, stages: int, chunks: int) -> float:
    """Return the maximum of `in_flight` over 0 to `count` microbatches.

    A step that continues after a failure may have any smaller number of microbatches.
    """
    return max(in_flight(fewer, stages, chunks) for fewer in range(count + 1))

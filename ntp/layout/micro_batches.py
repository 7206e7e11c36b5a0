"""The groups of microbatches that megatron-core's interleaved schedule can run. Pure."""

from __future__ import annotations


def is_valid_group(size: int, count: int, stages: int) -> bool:
    """Return whether the interleaved schedule runs `count` microbatches in groups of `size`."""
    return stages <= size <= count and not 0 < count % size < stages

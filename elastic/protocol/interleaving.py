"""The numbers of microbatches that Megatron's interleaved pipeline schedule can run.

Each virtual stage runs a group of microbatches in a row (`microbatch_group_size_per_vp_stage`).
Megatron rejects a group that is shorter than the pipeline, including the last one. With its default
group of PP, the count must therefore be a multiple of PP. Other counts need another group, such as
13 for 25 microbatches at PP8, and a larger group keeps more activations in memory.

The planner and the ranks both use these rules.
"""

from __future__ import annotations

import itertools
from functools import lru_cache
from typing import NamedTuple

from everstep.ntp.layout.micro_batches import is_valid_group


class Interleaving(NamedTuple):
    """The microbatch groups that a pipeline may use."""

    stages: int = 1
    group: int = 0
    """The script's own group, or 0 without virtual stages."""
    largest: int = 0
    """The largest group that fits into memory, or 0 if only the script's own may be used."""

    def group_for(self, count: int) -> int:
        """Return the group with which to run `count` microbatches, or 0 if there is none.

        The script's own comes first, then smaller ones, and then the least that memory must add.
        """
        return _group_for(self, count) if self.group else 0

    def padded(self, count: int) -> int:
        """Return the smallest number of microbatches that can run and is at least `count`."""
        if not self.group:
            return count
        return next(filter(self.group_for, itertools.count(count)))

    def runnable(self, most: int) -> int:
        """Return the largest number of microbatches that can run and is at most `most`, or 0."""
        if not self.group:
            return max(0, most)
        return next(filter(self.group_for, range(most, self.stages - 1, -1)), 0)


@lru_cache(maxsize=4096)
def _group_for(interleaving: Interleaving, count: int) -> int:
    stages, own, largest = interleaving
    groups = [max(own, stages)]
    if largest:
        groups += [*reversed(range(stages, own)), *range(own + 1, min(largest, count) + 1)]
    return next((group for group in groups if is_valid_group(group, count, stages)), 0)

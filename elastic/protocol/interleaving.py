"""The numbers of microbatches that Megatron's interleaved pipeline schedule can run.

Each virtual stage runs a group of microbatches in a row (`microbatch_group_size_per_vp_stage`), and
no group may be shorter than the pipeline. With Megatron's default group of PP, the count must
therefore be a multiple of PP. Other counts need larger groups, of which the largest decides how
many activations stay in memory. So everstep lets groups differ, and runs 25 microbatches at PP8 as
9 + 8 + 8, where Megatron would need 13 + 12.

The planner and the ranks both use these rules.
"""

from __future__ import annotations

import itertools
from functools import lru_cache
from typing import NamedTuple


class Interleaving(NamedTuple):
    """The microbatch groups that a pipeline may use."""

    stages: int = 1
    group: int = 0
    """The script's own group, or 0 without virtual stages."""
    largest: int = 0
    """The largest group that fits into memory, or 0 if only the script's own may be used."""

    def group_for(self, count: int) -> int:
        """Return the largest group with which `count` microbatches run, or 0 if they cannot.

        That is the script's own if Megatron accepts it, and otherwise the smallest possible.
        """
        return _group_for(self, count) if self.group else 0

    def padded(self, count: int) -> int:
        """Return the smallest number of microbatches that can run and is at least `count`."""
        if not self.group:
            return count
        return next(filter(self.group_for, itertools.count(count)))

    def runnable(self, most: int) -> int:
        """Return the largest number of microbatches that can run and is at most `most`, or 0."""
        return _runnable(self, most) if self.group else max(0, most)


@lru_cache(maxsize=4096)
def _runnable(interleaving: Interleaving, most: int) -> int:
    return next(filter(interleaving.group_for, range(most, interleaving.stages - 1, -1)), 0)


@lru_cache(maxsize=4096)
def _group_for(interleaving: Interleaving, count: int) -> int:
    stages, own, largest = interleaving
    own = max(own, stages)
    if stages <= own <= count and not 0 < count % own < stages:
        return own
    if not largest or count < stages:
        return 0
    smallest = -(-count // (count // stages))
    return smallest if smallest <= max(own, largest) else 0


def forward_order(count: int, chunks: int, stages: int, group: int) -> list[tuple[int, int]]:
    """Return the microbatch and the virtual stage of each forward pass of a pipeline rank.

    Groups have `group` microbatches, as long as that leaves `stages` for each later one. Wherever
    Megatron accepts the group, this is its own order.
    """
    order = list[tuple[int, int]]()
    first = 0
    for later in reversed(range(-(-count // group))):
        members = range(first, min(first + group, count - later * stages))
        order += [(microbatch, chunk) for chunk in range(chunks) for microbatch in members]
        first = members.stop
    return order

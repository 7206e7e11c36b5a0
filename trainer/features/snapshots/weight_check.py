"""Looks for NaN and infinity in the weights of a snapshot, with a few calls for all of them."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from itertools import groupby, pairwise

import torch
from torch import Tensor

from everstep.trainer.features.snapshots.shards.snapshot_layout import (
    WEIGHT,
    Entry,
    Region,
    view_of,
)


def weights_first(regions: Iterable[Region]) -> list[Region]:
    """Order a shard's regions so that the weights of each dtype are adjacent."""
    return sorted(regions, key=lambda it: (0, it.form.dtype) if it.kind == WEIGHT else (1, ""))


class WeightCheck:
    """The check of one snapshot buffer, whose `memory` has the layout `entries`."""

    def __init__(self, entries: Sequence[Entry], memory: Tensor) -> None:
        self._memory = memory
        self._runs: list[tuple[Tensor, list[Entry]]] = []
        for (kind, dtype), alike in groupby(entries, lambda it: (it.kind, it.form.torch_dtype)):
            if kind == WEIGHT and is_checked(dtype):
                run = list(alike)
                self._runs.append((memory[run[0].offset : _end(run[-1])].view(dtype), run))

    def first_not_finite(self) -> str | None:
        """Return the first parameter that has such a value. Call this before the buffer is sent."""
        for values, run in self._runs:
            if math.isfinite(sum_of(values).item()):
                continue
            for entry in run:
                if not math.isfinite(sum_of(view_of(entry, self._memory)).item()):
                    return entry.parameter
            # An earlier layout has left bytes in the padding that read as NaN.
            for entry, following in pairwise(run):
                self._memory[_end(entry) : following.offset].zero_()
        return None


def is_checked(dtype: torch.dtype) -> bool:
    """Return whether weights of this dtype are checked. torch cannot sum FP8."""
    return dtype.is_floating_point and dtype.itemsize > 1


def sum_of(values: Tensor) -> Tensor:
    """Sum a tensor to check it for NaN and infinity without allocating temporary memory."""
    if values.is_cuda:
        return values.sum(dtype=torch.float32)
    # On the host, a wider sum would convert the whole tensor first, and float16 would overflow.
    if values.dtype == torch.float16 and values.numel():
        return torch.stack(values.aminmax()).sum(dtype=torch.float32)
    return values.sum()


def _end(entry: Entry) -> int:
    return entry.offset + entry.count * entry.form.torch_dtype.itemsize

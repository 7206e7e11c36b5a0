"""Sums the bits of many tensors on the GPU, and tells a flipped bit from an edit by those sums.

The elements are read as unsigned integers, in chunks. Each chunk has a plain sum, and one in which
each is weighted by the square of its position. A change of one element moves the second by a square
times as much as the first, which an edit of several hardly ever does. A single bit moves the first
by a power of two.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from operator import attrgetter
from typing import Final, NamedTuple

import numpy as np
import torch
from torch import Tensor

CHUNK: Final = 1 << 16
"""The most elements in a chunk, for which the weighted change of one bit fits into 64 bits."""
EDITED_STEPS: Final = 100
"""For so many steps after an edit that torch has not counted, any change of a tensor is an edit."""


class Chunk(NamedTuple):
    """Consecutive elements of the tensor with this `number`."""

    number: int
    start: int
    length: int


class Layout:
    """The chunks of those `tensors` that are on `device`.

    It holds on to no tensor, since a script may free some to make room.
    """

    def __init__(self, tensors: Sequence[Tensor], device: str) -> None:
        self.places = places_of(tensors)
        self.dtypes = [it.dtype for it in tensors]
        self.chunks: list[Chunk] = []
        self._tables: list[tuple[int, Tensor]] = []
        """For each size of elements, the addresses and lengths of its chunks."""
        addresses = self.places[0]
        by_size: defaultdict[int, list[Chunk]] = defaultdict(list)
        # A tensor that is listed twice would show a flip twice.
        usable = {addresses[n]: n for n, it in enumerate(tensors) if _can_sum(it, device)}
        for number in usable.values():
            count = tensors[number].numel()
            by_size[tensors[number].itemsize] += (
                Chunk(number, start, min(CHUNK, count - start)) for start in range(0, count, CHUNK)
            )
        for size, chunks in by_size.items():
            self.chunks += chunks
            rows = [(addresses[number] + size * start, length) for number, start, length in chunks]
            table = torch.tensor(rows, device="cpu", pin_memory=device == "cuda")
            self._tables.append((size, table.to(device, non_blocking=True)))
        self._device = device

    def sum(self, tensors: Sequence[Tensor]) -> Sums:
        """Launch the sums of `tensors`, which must be at the layout's `places`."""
        # The caller has just read their places, so the tensors are still in the CPU's cache.
        versions = list(map(attrgetter("_version"), tensors))
        values = torch.empty(len(self.chunks), 2, dtype=torch.int64, device=self._device)
        self.launch(tensors, values)
        return Sums(self, values, versions)

    def launch(self, tensors: Sequence[Tensor], values: Tensor) -> None:
        """Fill a row of `values` for each chunk. Only the emulator needs the `tensors` for that."""
        from everstep.trainer.megatron_loop.adapter.sums import kernel

        first = 0
        for size, table in self._tables:
            kernel.launch(table, values[first:], size)
            first += len(table)


class Sums(NamedTuple):
    """The state of a layout's tensors at one moment."""

    layout: Layout
    values: Tensor
    versions: list[int]
    """How often torch has written to each tensor. It does not count writes through `.data`."""


class Flip(NamedTuple):
    """A change of `bit` in one element of type `dtype`."""

    dtype: torch.dtype
    bit: int


class Changes:
    """Judges the changes between two `Sums`, in the order of their steps."""

    def __init__(self) -> None:
        self._edited_at: dict[int, int] = {}

    def flip_in(self, difference: Tensor, before: Sums, after: Sums, step: int) -> Flip | None:
        """Return the flip that explains the `difference` of their values, which is on the host."""
        if not (rows := difference.numpy()).any():
            return None
        by_tensor = defaultdict(list)
        for row in np.flatnonzero(rows.any(axis=1)):
            chunk = after.layout.chunks[row]
            by_tensor[chunk.number].append((chunk.length, *rows[row].tolist()))
        flips = []
        for number, (first, *others) in by_tensor.items():
            if before.versions[number] != after.versions[number]:
                continue
            # A script that clamps an element will sooner or later move it by a power of two.
            was_edited = step - self._edited_at.get(number, -math.inf) <= EDITED_STEPS
            if not (others or was_edited) and (bit := _flipped_bit(*first)) is not None:
                flips.append(Flip(after.layout.dtypes[number], bit))
            else:
                self._edited_at[number] = step
        return flips[0] if len(flips) == 1 else None


def places_of(tensors: Sequence[Tensor]) -> tuple[list[int], list[int]]:
    """Return the tensors' addresses and sizes, which change if one is replaced, moved or freed."""
    return list(map(Tensor.data_ptr, tensors)), list(map(attrgetter("nbytes"), tensors))


def _can_sum(tensor: Tensor, device: str) -> bool:
    if tensor.device.type != device or tensor.itemsize > 4 or not tensor.is_contiguous():
        return False
    end = int(tensor.storage_offset()) * tensor.itemsize + tensor.nbytes
    return tensor.nbytes > 0 and end <= tensor.untyped_storage().size()


def _flipped_bit(length: int, plain: int, weighted: int) -> int | None:
    if plain.bit_count() != 1:
        return None
    square, rest = divmod(weighted, plain)
    is_one_element = not rest and 0 <= square < length**2 and math.isqrt(square) ** 2 == square
    return plain.bit_length() - 1 if is_one_element else None

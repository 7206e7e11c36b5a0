"""Sums the bits of many tensors on the GPU, and tells a flipped bit from an edit by those sums.

The elements are read as unsigned integers, in chunks. Each chunk has a plain sum, and one in which
each is weighted by the square of its position. A change of one element moves the second by a square
times as much as the first, which an edit of several hardly ever does. A single bit moves the first
by a power of two.

The kernel reads all tensors by their addresses, while Python watches only a few at a time. A change
in any other is a flip only if torch has counted no write to it since it was last read, not even an
update's. That holds with fused optimizers, such as Transformer Engine's, whose kernels count none.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from operator import attrgetter, call
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

import numpy as np
import torch
from torch import Tensor

from everstep.trainer.base.host_copies import table_on

CHUNK: Final = 1 << 16
"""The most elements in a chunk, for which the weighted change of one bit fits into 64 bits."""
EDITED_STEPS: Final = 100
"""For so many steps after an edit that torch has not counted, any change of a tensor is an edit."""
WATCHED: Final = 128
"""The tensors that are read in one step, each of which takes a few microseconds."""

Versions = dict[int, int]
"""How often torch has written to tensors, by number. It does not count writes through `.data`."""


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
        self._numbers = list(usable.values())
        for number in self._numbers:
            count = tensors[number].numel()
            by_size[tensors[number].itemsize] += (
                Chunk(number, start, min(CHUNK, count - start)) for start in range(0, count, CHUNK)
            )
        for size, chunks in by_size.items():
            self.chunks += chunks
            rows = [(addresses[number] + size * start, length) for number, start, length in chunks]
            self._tables.append((size, table_on(device, rows)))
        self._device = device
        self._tensors = WeakValueDictionary({it: tensors[it] for it in self._numbers})
        self._references = self._tensors.valuerefs()
        self._usable_places = places_of([tensors[it] for it in self._numbers])
        self.parts = math.ceil(len(self._numbers) / WATCHED)
        """The number of parts in which the tensors take turns to be watched."""

    def versions(self, part: int | None = None) -> Versions | None:
        """Read the tensors of one `part`, or all. Returns None if one is gone or has moved."""
        span = slice(None) if part is None else slice(part * WATCHED, (part + 1) * WATCHED)
        tensors: list[Any] = list(map(call, self._references[span]))
        if len(self._tensors) < len(self._numbers):
            return None
        addresses, sizes = self._usable_places
        if places_of(tensors) != (addresses[span], sizes[span]):
            return None
        return dict(zip(self._numbers[span], map(attrgetter("_version"), tensors), strict=True))

    def has(self, tensor: object) -> bool:
        """Return whether this is one of the tensors."""
        return any(it is tensor for it in self._tensors.values())

    def release(self) -> None:
        """Drop the weak references, as if the tensors were gone."""
        self._tensors.clear()
        self._references.clear()

    def still_has(self, number: int, version: int) -> bool:
        """Return whether a tensor is at its place, and has that `version`."""
        if (tensor := self._tensors.get(number)) is None:
            return False
        return (tensor.data_ptr(), tensor._version) == (self.places[0][number], version)

    def allocate(self) -> Tensor:
        """Return a buffer for the sums. On a full GPU, this may unmap freed tensors' memory."""
        return torch.empty(len(self.chunks), 2, dtype=torch.int64, device=self._device)

    def sum(self, buffer: Tensor | None = None) -> Tensor:
        """Launch the sums of the chunks, whose memory must still be mapped.

        Unless all tensors are known to be in place, `allocate` the `buffer` before checking that.
        """
        values = self.allocate() if buffer is None else buffer
        self.launch(self._tensors, values)
        return values

    def launch(self, tensors: WeakValueDictionary[int, Tensor], values: Tensor) -> None:
        """Fill a row of `values` for each chunk. Only the emulator needs the `tensors` for that."""
        from everstep.trainer.features.numerics.sums import kernel

        first = 0
        for size, table in self._tables:
            kernel.launch(table, values[first:], size)
            first += len(table)


class Sums(NamedTuple):
    """The state of a layout's tensors at one moment."""

    layout: Layout
    values: Tensor
    watched: Versions
    """The versions that were read at this moment."""
    earlier: Versions
    """The versions of all tensors, from this moment or before."""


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
        flips: list[Flip | None] = []
        for number, (first, *others) in by_tensor.items():
            is_watched = number in before.watched and number in after.watched
            if is_watched and before.watched[number] != after.watched[number]:
                continue
            # A script that clamps an element will sooner or later move it by a power of two.
            was_edited = step - self._edited_at.get(number, -math.inf) <= EDITED_STEPS
            if others or was_edited or (bit := _flipped_bit(*first)) is None:
                self._edited_at[number] = step
            # Other changes may mean that unwatched tensors were offloaded, and have come back.
            elif is_watched or (
                len(by_tensor) == 1 and after.layout.still_has(number, before.earlier[number])
            ):
                flips.append(Flip(after.layout.dtypes[number], bit))
            else:
                flips.append(None)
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

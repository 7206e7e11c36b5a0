"""Rectangular parts of tensors. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import repeat
from math import prod
from operator import add, sub
from typing import NamedTuple

Shape = tuple[int, ...]


class Box(NamedTuple):
    """A rectangular part of a tensor, given by its `start` index and its `shape`."""

    start: Shape
    shape: Shape

    @property
    def size(self) -> int:
        """The number of elements in the box."""
        return prod(self.shape)

    def moved(self, by: Iterable[int]) -> Box:
        """Return the box shifted by an offset in each dimension."""
        return Box(tuple(map(add, self.start, by)), self.shape)

    def common(self, other: Box) -> Box:
        """Return the intersection of two boxes, which may be empty."""
        start = tuple(map(max, self.start, other.start))
        stop = map(min, map(add, self.start, self.shape), map(add, other.start, other.shape))
        return Box(start, tuple(map(max, map(sub, stop, start), repeat(0))))

    def slices_in(self, outer: Box) -> tuple[slice, ...]:
        """Return the slices that select this box from a tensor that holds the box `outer`."""
        dimensions = zip(self.start, self.shape, outer.start, strict=True)
        return tuple(slice(start - at, start - at + size) for start, size, at in dimensions)


def boxes_of(shape: Shape, elements: range) -> Iterator[Box]:
    """Yield the rectangular slices (boxes) that make up `elements` of a flattened tensor.

    The elements may end within a row.
    """
    row = prod(shape[1:])
    start = max(elements.start, 0)
    stop = min(elements.stop, prod(shape))
    while start < stop:
        index, within = divmod(start, row)
        rows = (stop - start) // row
        if rows and within == 0:
            yield Box((index, *[0] * len(shape[1:])), (rows, *shape[1:]))
            start += rows * row
        else:
            for inner in boxes_of(shape[1:], range(within, stop - index * row)):
                yield Box((index, *inner.start), (1, *inner.shape))
            start = (index + 1) * row

"""Ranges of sharding units (atoms), and functions that split and join them.

A range is half open, as in Python. The functions take and return tuples of disjoint ranges.
"Ascending" means that the ranges are sorted by their first atom.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from operator import attrgetter


@dataclass(frozen=True, slots=True, order=True)
class Range:
    """The sharding units (atoms) start..stop-1 of an axis. Raises ValueError if there are none."""

    start: int
    stop: int

    def __post_init__(self) -> None:
        if not 0 <= self.start < self.stop:
            raise ValueError(f"The range {self.start}..{self.stop} is empty or negative. Omit it.")

    def __len__(self) -> int:
        return self.stop - self.start

    def contains(self, other: Range) -> bool:
        """Return whether the range `other` lies entirely within this range."""
        return self.start <= other.start and other.stop <= self.stop


by_start = attrgetter("start")
"""The key that sorts disjoint ranges by their start."""


def intersect(first: Range, second: Range) -> Range | None:
    """Return the intersection of two ranges, or None if it is empty."""
    start = max(first.start, second.start)
    stop = min(first.stop, second.stop)
    return Range(start, stop) if start < stop else None


def common(first: Iterable[Range], second: Iterable[Range]) -> tuple[Range, ...]:
    """Return the intersection of two sets of ranges, ascending and split at the bounds of both."""
    second = tuple(second)
    found = (intersect(one, other) for one in first for other in second)
    return tuple(sorted((atoms for atoms in found if atoms is not None), key=by_start))


def subtract(minuend: Range, taken: Iterable[Range]) -> tuple[Range, ...]:
    """Return the parts of `minuend` that are in no range of `taken`, ascending."""
    rest: list[Range] = []
    start = minuend.start
    for hole in sorted(taken, key=by_start):
        if start < min(hole.start, minuend.stop):
            rest.append(Range(start, min(hole.start, minuend.stop)))
        start = max(start, hole.stop)
    if start == minuend.start:
        return (minuend,)
    if start < minuend.stop:
        rest.append(Range(start, minuend.stop))
    return tuple(rest)


def cut(tiles: Sequence[Range], atoms: Range) -> list[tuple[int, Range]]:
    """Split the range `atoms` wherever it crosses from one of the ranges `tiles` into the next.

    Returns (index in `tiles`, range) pairs.
    """
    index = bisect_right(tiles, atoms.start, key=by_start) - 1
    if atoms.stop <= tiles[index].stop:
        return [(index, atoms)]
    first = Range(atoms.start, tiles[index].stop)
    return [(index, first), *cut(tiles, Range(first.stop, atoms.stop))]


def merged(ranges: Iterable[Range]) -> tuple[Range, ...]:
    """Sort disjoint ranges, and join the adjacent ones."""
    result: list[Range] = []
    for piece in sorted(ranges, key=by_start):
        if result and result[-1].stop == piece.start:
            piece = Range(result.pop().start, piece.stop)
        result.append(piece)
    return tuple(result)


def runs_of(ranges: Iterable[Range], size: int) -> Iterator[tuple[int, Range]]:
    """Split index ranges at every multiple of `size`.

    Yields (block number, range within the block) pairs, where each block has `size` indexes.
    """
    for atoms in ranges:
        for whole in range(atoms.start // size, (atoms.stop - 1) // size + 1):
            first = whole * size
            yield whole, Range(max(0, atoms.start - first), min(size, atoms.stop - first))


def split_at(ranges: tuple[Range, ...], atoms: int) -> tuple[tuple[Range, ...], tuple[Range, ...]]:
    """Split index ranges in two: the first `atoms` indexes, and the rest, which may be empty."""
    for index, piece in enumerate(ranges):
        if atoms < len(piece):
            cut = piece.start + atoms
            head = (Range(piece.start, cut),) if atoms else ()
            return (*ranges[:index], *head), (Range(cut, piece.stop), *ranges[index + 1 :])
        atoms -= len(piece)
    return ranges, ()


def deal(ranges: Iterable[Range], amounts: Iterable[int]) -> Iterator[tuple[Range, ...]]:
    """Yield consecutive portions of the index `ranges`, one for each length in `amounts`.

    Adjacent ranges are merged. The amounts must add up to the total length of the ranges.
    """
    left = iter(merged(ranges))
    start = stop = 0
    for amount in amounts:
        shard: list[Range] = []
        while amount:
            if start == stop:
                start = (piece := next(left)).start
                stop = piece.stop
            end = min(stop, start + amount)
            shard.append(Range(start, end))
            amount -= end - start
            start = end
        yield tuple(shard)
    assert start == stop and next(left, None) is None, "The amounts do not use up the ranges."


@dataclass(frozen=True, slots=True)
class EvenParts:
    """A split of `length` sharding units into `parts` consecutive parts of nearly equal size.

    The sizes differ by at most one. Part i is ``bound(i)..bound(i + 1)``, and may be empty. If the
    length does not divide evenly, `turn` (any integer) rotates which parts are the larger ones. The
    totals over several splits with consecutive values of `turn` also differ by at most one.
    """

    length: int
    parts: int
    turn: int = 0

    def bound(self, part: int) -> int:
        """Return the first sharding unit (atom) of `part`, or `length` if `part` equals `parts`."""
        return (part * self.length + self._phase) // self.parts

    def sizes(self) -> list[int]:
        """Return the number of sharding units (atoms) in each part."""
        return [self.bound(part + 1) - self.bound(part) for part in range(self.parts)]

    def part_of(self, atom: int) -> int:
        """Return which of the nearly equal parts of a split range contains the index `atom`."""
        return ((atom + 1) * self.parts - self._phase - 1) // self.length

    @property
    def _phase(self) -> int:
        # Parts of all turns lie end to end on one line, of which turn t begins with part t.
        return self.turn * self.length % self.parts

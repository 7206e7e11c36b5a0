"""Half-open ranges of indices, such as steps or sharding units, and how to split and join them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, order=True)
class Range:
    """The indices start..stop-1. Raises ValueError if there are none."""

    start: int
    stop: int

    def __post_init__(self) -> None:
        if not 0 <= self.start < self.stop:
            raise ValueError(f"The range {self.start}..{self.stop} is empty or negative. Omit it.")

    def __len__(self) -> int:
        return self.stop - self.start


def subtract(minuend: Range, taken: Iterable[Range]) -> tuple[Range, ...]:
    """Return the parts of `minuend` that are in no range of `taken`, ascending."""
    rest: list[Range] = []
    start = minuend.start
    for hole in sorted(taken):
        if start < min(hole.start, minuend.stop):
            rest.append(Range(start, min(hole.start, minuend.stop)))
        start = max(start, hole.stop)
    if start == minuend.start:
        return (minuend,)
    if start < minuend.stop:
        rest.append(Range(start, minuend.stop))
    return tuple(rest)


def merged(ranges: Iterable[Range]) -> tuple[Range, ...]:
    """Sort ranges, and join those that touch or overlap."""
    result: list[Range] = []
    for piece in sorted(ranges):
        if result and piece.start <= result[-1].stop:
            before = result.pop()
            piece = Range(before.start, max(before.stop, piece.stop))
        result.append(piece)
    return tuple(result)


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

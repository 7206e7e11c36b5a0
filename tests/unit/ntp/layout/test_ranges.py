"""Ranges compared with sets of indices."""

from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from everstep.ntp.layout.ranges import (
    Range,
    deal,
    merged,
    subtract,
)

PROPERTY = settings(derandomize=True, deadline=None, max_examples=100)
RANGES = st.builds(
    lambda start, size: Range(start, start + size), st.integers(0, 20), st.integers(1, 6)
)


def atoms(*ranges: Range) -> list[int]:
    return [atom for piece in ranges for atom in range(piece.start, piece.stop)]


@st.composite
def rows(draw: st.DrawFn) -> tuple[Range, ...]:
    """Disjoint ranges, ascending; some touch."""
    bounds = draw(st.lists(st.integers(0, 4), min_size=2, max_size=12))
    ranges: list[Range] = []
    start = 0
    for gap, size in zip(bounds[::2], bounds[1::2], strict=False):
        start += gap
        if size:
            ranges.append(Range(start, start + size))
        start += size
    return tuple(ranges)


@PROPERTY
@given(RANGES, st.lists(RANGES, max_size=4))
def test_subtract(minuend: Range, taken: list[Range]) -> None:
    rest = subtract(minuend, taken)
    assert atoms(*rest) == sorted(set(atoms(minuend)) - set(atoms(*taken)))
    assert merged(reversed(rest)) == rest


@PROPERTY
@given(st.lists(RANGES, max_size=6))
def test_merged_ranges_cover_the_same_indices_and_never_touch(ranges: list[Range]) -> None:
    joined = merged(ranges)
    assert atoms(*joined) == sorted(set(atoms(*ranges)))
    assert all(one.stop < two.start for one, two in pairwise(joined))


@PROPERTY
@given(rows(), st.lists(st.integers(0, 24), max_size=6))
def test_deal(ranges: tuple[Range, ...], cuts: list[int]) -> None:
    left = atoms(*ranges)
    bounds = sorted({0, len(left), *(bound % (len(left) + 1) for bound in cuts)})
    amounts = [0, *(stop - start for start, stop in pairwise(bounds))]
    for amount, share in zip(amounts, deal(reversed(ranges), amounts), strict=True):
        assert atoms(*share) == left[:amount]
        assert merged(share) == share
        left = left[amount:]
    with pytest.raises(AssertionError, match="do not use up the ranges"):
        list(deal([*ranges, Range(90, 91)], amounts))


def test_empty_ranges_are_refused() -> None:
    with pytest.raises(ValueError, match="empty"):
        Range(4, 4)

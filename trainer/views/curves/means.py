"""Compares two curves at an iteration, over the same window and at their precision. Pure."""

from __future__ import annotations

import math
from array import array
from collections.abc import Iterator, Sequence
from itertools import product
from typing import Final, NamedTuple

import msgspec

from everstep.trainer.views.curves.curve import Curve, Reading

FLOAT32_ERROR: Final = 2.0**-24
"""The largest relative error of one of Megatron's additions."""


class Loss(NamedTuple):
    """One of a curve's losses."""

    curve: Curve
    name: str


class _Window(msgspec.Struct, frozen=True, gc=False):
    """The readings that cover some iterations, oldest first, each with its number of iterations."""

    parts: Sequence[tuple[Reading, int]]
    is_sure: bool


class _Mean(msgspec.Struct, frozen=True, gc=False):
    value: float
    error: float
    """The most that rounding may have changed it."""
    skipped: int
    is_empty: bool
    """Whether all of its iterations were skipped."""


def difference_at(a: Loss, b: Loss, iteration: int, since: int) -> float | None:
    """Return by how much two losses differ beyond their rounding, or None if that is unknown.

    Both curves have `iteration`, and no earlier one in common from `since` on. The result is NaN
    if only one loss is NaN, or only one has skipped an update.
    """
    ours = a.curve.readings[iteration]
    theirs = b.curve.readings[iteration]
    if not (a.curve.is_log or b.curve.is_log):
        return loss_difference(ours.loss(a.name), theirs.loss(b.name))
    # A log of every iteration has a million lines, which need no search for their windows.
    is_alone = ours.firsts == theirs.firsts == (iteration,) and not (ours.skipped or theirs.skipped)
    if is_alone and f"{ours.loss(a.name):.6E}" == f"{theirs.loss(b.name):.6E}":
        return 0.0
    sure = []
    for x, y in _windows_of_both(a.curve, b.curve, iteration, since):
        difference = _difference(a, _mean(a, x), b, _mean(b, y))
        if difference == 0:
            return 0.0
        if x.is_sure and y.is_sure:
            sure.append(difference)
    known = [difference for difference in sure if difference is not None]
    if len(known) < len(sure):
        return None
    return min(known, key=lambda it: math.inf if math.isnan(it) else it, default=None)


def loss_difference(a: float | None, b: float | None) -> float:
    """Return the absolute difference of two losses.

    The result is 0 for two NaNs or equal infinities, and NaN if only one loss is NaN.
    """
    a = math.nan if a is None else a
    b = math.nan if b is None else b
    if a == b or (math.isnan(a) and math.isnan(b)):
        return 0.0
    return abs(a - b)


def _windows_of_both(
    a: Curve, b: Curve, last: int, since: int
) -> Iterator[tuple[_Window, _Window]]:
    """Yield the ways in which both curves may cover the same iterations."""
    has_sure = False
    for wider, finer in (a, b), (b, a):
        reading = wider.readings[last]
        ways = {it: _windows(finer, it, last) for it in (*reading.firsts, *reading.guesses)}
        # A difference proves nothing if the true window may be one that cannot be compared.
        has_all = all(any(way.is_sure for way in ways[first]) for first in reading.firsts)
        for first, found in ways.items():
            whole = _Window([(reading, last + 1 - first)], has_all and first in reading.firsts)
            for pieces in found:
                has_sure |= whole.is_sure and pieces.is_sure
                yield (whole, pieces) if wider is a else (pieces, whole)
    if not has_sure:
        # Neither interval is a multiple of the other.
        yield from product(_windows(a, since, last), _windows(b, since, last))


def _windows(curve: Curve, first: int, last: int) -> list[_Window]:
    """Return the ways in which a curve's readings cover the iterations from `first` to `last`."""
    pending: list[tuple[int, list[tuple[Reading, int]], bool]] = [(last, [], True)]
    found = []
    has_dead_end = False
    while pending:
        end, parts, is_sure = pending.pop()
        while end >= first:
            reading = curve.readings.get(end)
            if reading is None and curve.interval == 1:
                # Megatron may have left the iteration out, or else the curve lacks it.
                is_sure = False
                end -= 1
                continue
            starts = [it for it in reading.firsts if it >= first] if reading else []
            if reading is None or not starts:
                has_dead_end = True
                break
            has_dead_end |= len(starts) < len(reading.firsts)
            pending += [(it - 1, [*parts, (reading, end + 1 - it)], is_sure) for it in starts[1:]]
            parts.append((reading, end + 1 - starts[0]))
            end = starts[0] - 1
        else:
            found.append(_Window(parts[::-1], is_sure))
    return [_Window(it.parts, is_sure=False) for it in found] if has_dead_end else found


def _mean(loss: Loss, window: _Window) -> _Mean:
    """Average a window as Megatron's log does: in float32, and without the skipped iterations."""
    skipped = sum(reading.skipped for reading, _ in window.parts)
    weighted = [(it.loss(loss.name), n - it.skipped) for it, n in window.parts if n > it.skipped]
    count = sum(weight for _, weight in weighted)
    if not count:
        return _Mean(math.nan, 0.0, skipped, is_empty=True)
    if not loss.curve.is_log:
        total = array("f", [0.0])
        for value, _ in weighted:
            total[0] += value
        return _Mean(total[0] / count, 0.0, skipped, is_empty=False)
    mean = sum(value * weight for value, weight in weighted) / count
    error = max(_half_of_last_digit(value) for value, _ in weighted)
    if len(weighted) > 1:
        error += 2 * count * FLOAT32_ERROR * mean
    return _Mean(mean, error, skipped, is_empty=False)


def _half_of_last_digit(value: float) -> float:
    # The margin covers the binary form of the decimal digits.
    return 0.5000001e-6 * 10.0 ** math.floor(math.log10(value)) if value > 0 else 0.0


def _difference(a: Loss, x: _Mean, b: Loss, y: _Mean) -> float | None:
    if x.skipped != y.skipped:
        return math.nan
    # Megatron adds the losses of routers up over skipped iterations too.
    is_main = a.name == a.curve.main or b.name == b.curve.main
    if x.is_empty or y.is_empty or (x.skipped and not is_main):
        return None
    # A log omits a negative mean just like a NaN.
    if x.value < 0 or y.value < 0:
        return None
    difference = loss_difference(x.value, y.value)
    if math.isnan(difference) or difference == 0:
        return difference
    return max(0.0, difference - x.error - y.error)

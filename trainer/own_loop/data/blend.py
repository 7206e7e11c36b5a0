"""Assigns each sample of a blend to one of its data sets.

No data set ever deviates from its weight by a whole sample. This uses Tijdeman's algorithm (1980,
The chairman assignment problem, Discrete Mathematics 32), which Megatron's own blending only
approximates. The weights are converted to integers, and the order repeats with their sum as its
period. Any sample can therefore be looked up without the samples before it.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from fractions import Fraction
from typing import Final

import numpy as np

MAX_PARTS: Final = 1 << 16
"""The most samples after which a blend's order of data sets repeats. Finer weights are rounded, by
less than 1/100,000 of their sum."""


class Blend:
    """The assignment of samples to data sets with the given positive weights.

    Raises ValueError for a weight that is rounded to zero samples per period.
    """

    def __init__(self, weights: Sequence[float]) -> None:
        self.parts = whole_parts(weights)
        """The number of samples that each data set has in one period."""
        self._order = _dealt(self.parts)
        # For each position, the number of earlier positions that belong to the same data set.
        self._before = np.zeros(len(self._order), np.int64)
        for number in range(len(self.parts)):
            places = self._order == number
            self._before[places] = np.arange(np.count_nonzero(places))

    def at(self, sample: int) -> tuple[int, int]:
        """Return the data set of a sample, and the sample's number within that data set."""
        turn, place = divmod(sample, len(self._order))
        number = int(self._order[place])
        return number, turn * self.parts[number] + int(self._before[place])

    def counts(self, samples: int) -> list[int]:
        """Return how many of the first `samples` samples come from each data set."""
        turns, rest = divmod(samples, len(self._order))
        begun = np.bincount(self._order[:rest], minlength=len(self.parts))
        return [turns * part + int(more) for part, more in zip(self.parts, begun, strict=True)]


def whole_parts(weights: Sequence[float]) -> list[int]:
    """Convert weights, as written in decimals, to the smallest integers in the same proportion."""
    exact = [Fraction(repr(weight)) for weight in weights]
    denominator = math.lcm(*(fraction.denominator for fraction in exact))
    whole = [int(fraction * denominator) for fraction in exact]
    whole = [part // math.gcd(*whole) for part in whole]
    total = sum(whole)
    if total <= MAX_PARTS:
        return whole
    # The largest remainders are rounded up.
    divided = [divmod(part * MAX_PARTS, total) for part in whole]
    parts = [quotient for quotient, _ in divided]
    by_rest = sorted(range(len(parts)), key=lambda number: -divided[number][1])
    for number in by_rest[: MAX_PARTS - sum(parts)]:
        parts[number] += 1
    if 0 in parts:
        weight = weights[parts.index(0)]
        raise ValueError(
            f"The blend weight {weight:g} is less than 1/{MAX_PARTS} of the sum of all weights "
            f"({sum(weights):g}). Merge that data set with another one, or remove it."
        )
    return parts


def _dealt(parts: Sequence[int]) -> np.ndarray[tuple[int], np.dtype[np.int32]]:
    """Return the data set of each sample in one period of the blend's repeating order."""
    total, sets = sum(parts), len(parts)
    order = np.zeros(total, np.int32)
    if sets == 1:
        return order
    # Values are multiplied by `total`, and by `scale` where a half is needed, to stay integers.
    scale = 2 * sets - 2
    weights = np.array(parts, np.int64)
    lacking = np.zeros(sets, np.int64)
    for place in range(total):
        lacking += weights
        # Among the data sets with enough deficit, choose the one that would first fall too far
        # back.
        left = (total * (scale - 1) / scale - lacking) / weights
        chosen = int(np.argmin(np.where(lacking * scale >= total, left, np.inf)))
        order[place] = chosen
        lacking[chosen] -= total
    return order

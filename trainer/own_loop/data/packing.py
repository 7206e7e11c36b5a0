"""Sequence packing that needs as few samples as first-fit decreasing. This module does no I/O.

The running time depends on the number of distinct lengths, not on the number of items. A sample is
filled with the longest items that fit, and that pattern is repeated until one of its lengths runs
out.
"""

from __future__ import annotations

from bisect import bisect_right

import numpy as np
import numpy.typing as npt


class Packing:
    """A packing of sequences (items) with ascending `lengths` into samples of `capacity` tokens.

    Every sequence must fit into one sample.
    """

    def __init__(self, lengths: npt.NDArray[np.int32], capacity: int) -> None:
        assert lengths[0] > 0 and lengths[-1] <= capacity
        firsts = np.flatnonzero(np.diff(lengths, prepend=0))
        sizes: list[int] = lengths[firsts].tolist()
        following = dict(zip(sizes, firsts.tolist(), strict=True))
        left = dict(zip(sizes, np.diff(firsts, append=len(lengths)).tolist(), strict=True))
        self._items = len(lengths)
        self._patterns: list[list[tuple[int, int]]] = []
        """For each length in a pattern: the index of its first item, and its count per sample."""
        self._starts = [0]
        """The first sample of each pattern, followed by the total number of samples."""
        while sizes:
            counts: dict[int, int] = {}
            free, end = capacity, len(sizes)
            while (end := bisect_right(sizes, free, hi=end) - 1) >= 0:
                size = sizes[end]
                counts[size] = min(left[size], free // size)
                free -= counts[size] * size
            repeats = min(left[size] // count for size, count in counts.items())
            self._patterns.append([(following[size], count) for size, count in counts.items()])
            self._starts.append(self._starts[-1] + repeats)
            for size, count in counts.items():
                following[size] += repeats * count
                left[size] -= repeats * count
                if not left[size]:
                    del sizes[bisect_right(sizes, size) - 1]
        self.samples = self._starts[-1]

    def items_of(self, sample: int) -> list[int]:
        """Return the sequences that are packed into a sample, as indices into `lengths`."""
        pattern = bisect_right(self._starts, sample) - 1
        repeat = sample - self._starts[pattern]
        return [
            first + repeat * count + number
            for first, count in self._patterns[pattern]
            for number in range(count)
        ]

    def items_in(self, chosen: npt.NDArray[np.bool_]) -> npt.NDArray[np.bool_]:
        """Return for each sequence whether it is packed into one of the `chosen` samples."""
        found = np.zeros(self._items, np.bool_)
        for pattern, runs in enumerate(self._patterns):
            own = chosen[self._starts[pattern] : self._starts[pattern + 1]]
            for first, count in runs:
                found[first : first + len(own) * count] = own.repeat(count)
        return found

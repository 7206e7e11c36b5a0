"""The median of many durations to within 1%, in bounded memory and constant time.

Durations are counted in buckets, each 1% wider than the previous one. Each new duration moves the
median by only a few buckets.
"""

import math
from dataclasses import dataclass, field

RATIO = math.log2(1.01)
SHORTEST = 1e-4
BUCKETS = 2600
"""The number of buckets in the histogram of durations. The last one starts at about half a year."""
VALUES = tuple(SHORTEST * math.exp2((bucket + 0.5) * RATIO) for bucket in range(BUCKETS))


@dataclass(slots=True)
class RunningMedian:
    """A running median. `value` is the median of `number` durations, or 0 if there are none."""

    value: float = 0.0
    number: int = 0
    _counts: list[int] = field(default_factory=lambda: [0] * BUCKETS)
    _below: int = 0
    _at: int = 0

    def add(self, seconds: float) -> float:
        """Add a duration, and return the new median."""
        bucket = int(math.log2(seconds / SHORTEST) / RATIO) if seconds > SHORTEST else 0
        bucket = bucket if bucket < BUCKETS else BUCKETS - 1
        self._counts[bucket] += 1
        self.number += 1
        self._below += bucket < self._at
        middle = (self.number - 1) // 2
        while self._below > middle:
            self._at -= 1
            self._below -= self._counts[self._at]
        while self._below + self._counts[self._at] <= middle:
            self._below += self._counts[self._at]
            self._at += 1
        self.value = VALUES[self._at]
        return self.value

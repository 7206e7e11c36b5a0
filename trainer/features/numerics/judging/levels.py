"""Compares a rank's readings of a step with their recent medians. This module is pure."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from operator import truediv
from typing import Final

from everstep.trainer.features.numerics.judging.trigger import HUGE_RISE

WINDOW: Final = 32
INTERVAL: Final = 8
"""The steps after which the medians are warm, and then computed again."""


class Levels:
    """The medians of each of a rank's readings, such as its loss and its buckets' norms."""

    def __init__(self) -> None:
        self._history = deque[Sequence[float]](maxlen=WINDOW)
        self._added = 0
        self._medians: list[float] = []

    def rise_of(self, readings: Sequence[float]) -> float:
        """Return the largest ratio to a median: 0 if none is known, and infinity for a NaN.

        Until the medians are warm, only a huge rise counts, since a run's first steps swing widely.
        """
        if not math.isfinite(sum(readings)):
            return math.inf
        if len(readings) != len(self._medians):
            return 0.0
        rise: float = max(map(truediv, readings, self._medians), default=0.0)
        return rise if self._added >= INTERVAL or rise >= HUGE_RISE else 0.0

    def add(self, readings: Sequence[float]) -> None:
        """Take in a step's readings, which are not negative."""
        if not math.isfinite(sum(readings)):
            return
        if self._history and len(readings) != len(self._history[0]):
            self._history.clear()
            self._added = 0
        self._history.append(readings)
        self._added += 1
        if self._added < INTERVAL or self._added % INTERVAL == 0:
            columns = map(sorted, zip(*self._history, strict=True))
            # A bucket that is mostly unused has no level from which it could rise.
            self._medians = [it[len(it) // 2] or math.inf for it in columns]

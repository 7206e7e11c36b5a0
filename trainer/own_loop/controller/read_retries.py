"""The backoff between attempts to load a checkpoint that is unreadable. This module is pure.

A load is collective, so one rank cannot repeat it alone. Each attempt is therefore a new plan.
"""

from __future__ import annotations

import math

FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS = 1.0, 60.0


class ReadRetries:
    """The attempts to load from storage, which end `seconds` after the first one has failed."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self.reset()

    def reset(self) -> None:
        """Forget the failed attempts, because the storage has answered."""
        self._deadline, self._next_at, self._pause = math.inf, -math.inf, FIRST_PAUSE_SECONDS

    def record_failure(self, now: float) -> float:
        """Schedule the next attempt, and return the seconds that are left for attempts."""
        self._deadline = min(self._deadline, now + self.seconds)
        self._next_at = min(now + self._pause, self._deadline)
        self._pause = min(2 * self._pause, LONGEST_PAUSE_SECONDS)
        return max(0.0, self._deadline - now)

    def is_due(self, now: float) -> bool:
        """Return whether the next attempt may begin."""
        return now >= self._next_at

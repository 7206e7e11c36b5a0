"""The check of whether a periodic reading violates its rule. This module is pure.

A level violates its rule once it has been beyond its bound for some time. For a counter only the
increase matters, because the total may date from years ago. A counter violates its rule if it rises
too much in enough consecutive windows. A counter that decreases was reset or has wrapped around,
and starts a new window.
"""

from __future__ import annotations

from everstep.health.formatting import duration
from everstep.health.rules import ReadingRule


class Trend:
    """The history of one hardware reading, checked against its rule.

    `now` is a monotonic time in seconds.
    """

    def __init__(self, rule: ReadingRule) -> None:
        self._rule = rule
        self._beyond_since: float | None = None
        self._window: tuple[float, float] | None = None
        self._windows = 0

    def add(self, value: float, now: float, seconds: float | None = None) -> str | None:
        """Record a value, and describe how the reading violates its rule, or return None.

        `seconds` replaces the time for which the rule tolerates a level beyond its bound.
        """
        if self._rule.rises is not None:
            return self._add_count(value, self._rule.rises, now)
        rule = self._rule
        is_beyond = (rule.above is not None and value > rule.above) or (
            rule.below is not None and value < rule.below
        )
        if not is_beyond:
            self._beyond_since = None
            return None
        if self._beyond_since is None:
            self._beyond_since = now
        lasted = now - self._beyond_since
        if lasted < (seconds or rule.seconds):
            return None
        return f"{value:g}" + (f" for {duration(lasted)}" if lasted else "")

    def _add_count(self, value: float, most: float, now: float) -> str | None:
        if self._window is None or value < self._window[1]:
            self._window = now, value
            return None
        began, first = self._window
        rise = value - first
        seconds = now - began
        if rise >= most:
            self._window = now, value
            self._windows += 1
        elif seconds >= self._rule.seconds:
            self._window = now, value
            self._windows = 0
        if rise < most or self._windows < self._rule.windows:
            return None
        return f"rose by {rise:g} within {duration(max(seconds, 0.01))}"

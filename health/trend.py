"""Whether a value that is read again and again is wrong.

Pure. A level is wrong once it has been beyond its bound for some time. Of a counter only the rise
counts, never the total, which may be from years ago: it is wrong if it rises too much in so many
windows in a row. A counter that goes back was reset or has wrapped, and begins anew.
"""

from __future__ import annotations

from everstep.health.formatting import duration
from everstep.health.rules import ReadingRule


class Trend:
    """One value, under the rule for it. `now` is a reading of one monotonic clock, in seconds."""

    def __init__(self, rule: ReadingRule) -> None:
        self._rule = rule
        self._beyond_since: float | None = None
        self._window: tuple[float, float] | None = None
        self._windows = 0

    def add(self, value: float, now: float) -> str | None:
        """The value is read. Returns how it is wrong, in words; None: it is not, or not yet."""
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
        if lasted < rule.seconds:
            return None
        return f"{value:g}" + (f" for {duration(lasted)}" if lasted else "")

    def _add_count(self, value: float, most: float, now: float) -> str | None:
        if self._window is None or value < self._window[1]:
            self._window = now, value
            return None
        began, first = self._window
        rise, seconds = value - first, now - began
        if rise >= most:
            self._window = now, value
            self._windows += 1
        elif seconds >= self._rule.seconds:
            self._window = now, value
            self._windows = 0
        if rise < most or self._windows < self._rule.windows:
            return None
        return f"{rise:g} more within {duration(max(seconds, 0.01))}"

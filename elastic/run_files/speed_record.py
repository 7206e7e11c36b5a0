"""The best speed that one layout has sustained, and whether it has slowed down since. Pure.

Steps are judged in windows. Healthy runs wander by several percent, so the median of all steps
stands in for the record while both it and the latest window are close to it.
"""

import math
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from everstep.elastic.run_files.running_median import RunningMedian

WINDOW_STEPS = 50
WINDOW_SECONDS = 300.0
"""A window of steps ends once it has both this many steps and this many seconds."""
RECORD_WINDOWS = 6
"""The number of windows in a row that must beat the record, since a few may just be lucky."""
SLOW = 0.9
SLOW_SECONDS = 3600.0
"""It is a slowdown if the job stays below this fraction of its record for this long."""
VERY_SLOW = 0.75
"""The fraction of the record below which the second slow window in a row is already a slowdown."""
WARM_UP_SLACK = 1.5
"""The factor by which steps may get longer than they were in a warm-up."""


class Slowdown(msgspec.Struct, frozen=True):
    """The time within which three quarters of the steps end, now and at the layout's best."""

    step_seconds: float
    full_speed_seconds: float

    def __str__(self) -> str:
        return f"{self.step_seconds:.3g} s per iteration instead of {self.full_speed_seconds:.3g} s"


class _Times(NamedTuple):
    """A window's step times. The quartile also shows congestion that comes in bursts."""

    median: float = math.inf
    upper_quartile: float = math.inf


@dataclass(slots=True)
class SpeedRecord:
    """The step times of one workload on one layout."""

    median: RunningMedian = field(default_factory=RunningMedian)
    slowdown: Slowdown | None = None
    slow_for: float = 0.0
    """The seconds of the latest windows that were all slow."""
    _best: _Times = field(default_factory=_Times)
    _recent: list[_Times] = field(default_factory=list)
    _window: list[float] = field(default_factory=list)
    _window_seconds: float = 0.0

    @property
    def seconds(self) -> float:
        """The time that a step should take."""
        median = self.median.value
        best = self._best.median
        return min(median, best) if self.slow_for or median * SLOW > best else median

    def add(self, seconds: float, is_warm_up: bool) -> float:
        """Record a step's time, and return the time that it should have taken."""
        self.median.add(seconds)
        self._window.append(seconds)
        self._window_seconds += seconds
        if self._window_seconds >= WINDOW_SECONDS and len(self._window) >= WINDOW_STEPS:
            self._judge_window(is_warm_up)
            self.begin_window()
        return self.seconds

    def begin_window(self) -> None:
        """Begin a new window with the next step."""
        self._window.clear()
        self._window_seconds = 0.0

    def _judge_window(self, is_warm_up: bool) -> None:
        times = sorted(self._window)
        median = times[len(times) // 2]
        quartile = times[len(times) * 3 // 4]
        if median * len(times) < self._window_seconds / 10:
            # The window was mostly one stall, or steps that a script has skipped.
            return
        slack = WARM_UP_SLACK if is_warm_up else 1.0
        self._recent.append(_Times(median * slack, quartile * slack))
        del self._recent[:-RECORD_WINDOWS]
        self._best = _Times(
            min(self._best.median, max(it.median for it in self._recent)),
            min(self._best.upper_quartile, max(it.upper_quartile for it in self._recent)),
        )
        speed = self._best.upper_quartile / quartile
        if speed < SLOW:
            is_grave = speed < VERY_SLOW and self.slow_for > 0
            self.slow_for += self._window_seconds
            if self.slowdown or self.slow_for >= SLOW_SECONDS or is_grave:
                self.slowdown = Slowdown(quartile, self._best.upper_quartile)
            return
        self.slow_for = 0.0
        self.slowdown = None
        if is_warm_up:
            # The earlier windows say nothing about the next one.
            self.median = RunningMedian()
            for seconds in times:
                self.median.add(seconds)

"""When a finite loss or gradient norm is too large to be believed.

Pure. For each of the two, loss and logarithm of the gradient norm, the detector knows the newest
values, and by how much each lay above the median of those before it. That median is the trend: it
takes no notice of single spikes, and does not run ahead of a curve that bends. From the scatter
follows, before a step is taken, the largest value that is still believed. A value is a spike

- if it lies `threshold` median absolute deviations (MAD) above the trend, and three times as far as
  any other of the window;
- or, if one of the two steps before it came near that, two thirds of the threshold, and 1.3 times a
  large value of the window.

The first rule finds what one wrong computation causes, the second a jump that stays. Beside the MAD
they ask for the largest values, as the MAD alone says nothing of how heavy the tails are. At the
default there is at most 1 false alarm in 10,000 steps, in normal noise and in noise with heavy
tails (Laplace; Student's t with 5 degrees of freedom), and jumps by 8 MADs are found within 2 steps
(`tests/unit/trainer/rerun/test_spike.py`).

Spikes are not added to the scatter: else the second one would be believed.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from everstep.elastic.config.numerics import SpikeConfig

ABOVE_LARGEST = 3.0
"""How many times as far above the trend as the largest known value a spike lies."""
NEAR = 2.0 / 3.0
"""What is near a spike, in thresholds."""
NEAR_LARGEST, STEPS_PER_RANK = 1.3, 64
"""The same, in units of a large known value: the largest one of 64 steps, on average."""
STEPS_PER_TREND = 8
"""The window is this many times as long as the part of it that gives the trend."""
QUIET = 1e-4
"""Scatter below this part of the trend is taken for this much: numbers are rounded."""
LEAST, LARGEST_LOGARITHM = 1e-300, 700.0
"""A norm may be 0, and no number has a larger logarithm than about 709."""
FIRST_VALUES = 100
"""How many values megatron-core's rule knows."""


@dataclass(frozen=True, slots=True)
class Bounds:
    """The largest loss and the largest gradient norm that are believed in a step."""

    loss: float
    grad_norm: float


class SpikeDetector:
    """Knows the steps that it was told of, in order. `in_a_row`: so many of the newest were spikes.

    Two detectors that were told of the same steps since they became `ready` say the same, whenever
    they began.
    """

    def __init__(self, settings: SpikeConfig) -> None:
        self._settings = settings
        self.forget()

    def forget(self) -> None:
        """What was known does not hold for the steps that follow."""
        self._loss: _Figure
        self._grad_norm: _Figure
        if self._settings.rule == "megatron":
            self._loss, self._grad_norm = (_LargestOfFirst(self._settings) for _ in range(2))
        else:
            self._loss = _Scatter(self._settings)
            self._grad_norm = _OfLogarithm(_Scatter(self._settings))
        self.in_a_row = 0

    @property
    def bounds(self) -> Bounds | None:
        """What is believed of the next step; None while too few steps are known."""
        loss, grad_norm = self._loss.bound, self._grad_norm.bound
        return None if loss is None or grad_norm is None else Bounds(loss, grad_norm)

    def observe(self, loss: float, grad_norm: float, in_a_row: int) -> None:
        """A step had these figures, both finite. `in_a_row`: of it and the steps before it, so many
        were spikes."""
        self.in_a_row = in_a_row
        self._loss.observe(loss, in_a_row > 0)
        self._grad_norm.observe(grad_norm, in_a_row > 0)


class _Figure(Protocol):
    """One of the two figures. `bound`: the largest next value that is believed, once known."""

    @property
    def bound(self) -> float | None: ...
    def observe(self, value: float, is_spike: bool) -> None: ...


class _Scatter:
    """The newest values, and how they scatter around their trend."""

    def __init__(self, settings: SpikeConfig) -> None:
        self.bound: float | None = None
        self._threshold = settings.threshold
        self._values: deque[float] = deque(maxlen=max(2, settings.window // STEPS_PER_TREND))
        # By how much the newest values lay above their trend: a ring, as their order is of no use.
        self._above = np.zeros(settings.window)
        self._known = 0
        # What is near a spike, and whether the last two values were.
        self._near = math.inf
        self._nears: deque[bool] = deque(maxlen=2)

    def observe(self, value: float, is_spike: bool) -> None:
        """A step had this value."""
        if len(self._values) == self._values.maxlen:
            above = value - _middle(self._values)
            self._nears.append(above > self._near)
            if not is_spike:
                self._above[self._known % len(self._above)] = above
                self._known += 1
        self._values.append(value)
        if self._known >= len(self._above):
            self._believe()

    def _believe(self) -> None:
        above, trend, window = np.sort(self._above), _middle(self._values), len(self._above)
        middle = above[window // 2]
        deviation = np.sort(np.abs(above - middle))[window // 2]
        deviation = max(deviation, QUIET * max(1.0, abs(trend)))
        largest = above[-1] - middle
        large = above[-max(1, window // STEPS_PER_RANK)] - middle
        self._near = middle + max(NEAR * self._threshold * deviation, NEAR_LARGEST * large)
        far = middle + max(self._threshold * deviation, ABOVE_LARGEST * largest)
        self.bound = trend + float(self._near if any(self._nears) else far)


def _middle(values: Iterable[float]) -> float:
    """The median, or the upper one of two."""
    ordered = sorted(values)
    return ordered[len(ordered) // 2]


class _OfLogarithm:
    """A figure whose logarithm scatters evenly."""

    def __init__(self, logarithm: _Figure) -> None:
        self._logarithm = logarithm

    @property
    def bound(self) -> float | None:
        bound = self._logarithm.bound
        return None if bound is None else math.exp(min(bound, LARGEST_LOGARITHM))

    def observe(self, value: float, is_spike: bool) -> None:
        self._logarithm.observe(math.log(max(value, LEAST)), is_spike)


class _LargestOfFirst:
    """megatron-core's rule: a multiple of the largest absolute value of the first hundred."""

    def __init__(self, settings: SpikeConfig) -> None:
        self.bound: float | None = None
        self._factor = settings.threshold
        self._known, self._largest = 0, 0.0

    def observe(self, value: float, is_spike: bool) -> None:
        if self._known < FIRST_VALUES:
            self._known += 1
            self._largest = max(self._largest, abs(value))
        if self._known == FIRST_VALUES:
            self.bound = self._factor * self._largest

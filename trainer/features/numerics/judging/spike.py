"""Detects spikes in the loss and the gradient norm.

This module does no I/O. For the loss and for the logarithm of the gradient norm, the detector keeps
the recent values, and how far each was above the median of the values before it. That median is the
trend: it ignores single spikes, and does not overshoot a curve that bends. Before each step, the
scatter gives the largest value that is still normal. A value is a spike

- if it is `threshold` median absolute deviations (MAD) above the trend, and three times as far
  above it as any other value in the window;
- or, if one of the two previous steps came near that bound, if it exceeds two thirds of the
  threshold and 1.3 times a large deviation of the window.

The first rule finds a single wrong computation, and the second a lasting jump. Both consider the
largest values as well as the MAD, because the MAD says nothing about heavy tails. The default gives
at most 1 false alarm in 10,000 steps, in normal noise and in heavy-tailed noise (Laplace, and
Student's t with 5 degrees of freedom), and finds jumps of 8 MADs within 2 steps
(`tests/unit/trainer/features/numerics/test_spike.py`).

Spikes are not added to the scatter, because a second spike would then look normal. They move the
trend only once they have lasted for `spike.patience` steps, or it might catch up with them sooner.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from everstep.elastic.config.numerics import SpikeConfig
from everstep.elastic.protocol.anomalies import AnomalyKind

ABOVE_LARGEST = 3.0
"""The factor by which a spike's deviation from the trend exceeds the largest known deviation."""
NEAR = 2.0 / 3.0
"""The fraction of the spike threshold above which a loss or gradient norm is nearly a spike."""

# To count as nearly a spike, a value must also be above the trend by 1.3 times the deviation that
# occurs once in 64 steps.
NEAR_LARGEST = 1.3
STEPS_PER_RANK = 64

STEPS_PER_TREND = 8
"""The trend is the median of the latest values. Their number is spike.window divided by this."""
QUIET = 1e-4
"""The lower limit of the median absolute deviation, as a fraction of the trend. The limit keeps
rounding errors from looking like spikes."""

# Limits for logarithms: a norm may be 0, and exp overflows above about 709.
MIN_VALUE = 1e-300
MAX_LOGARITHM = 700.0

FIRST_VALUES = 100
"""The number of initial values from which megatron-core's spike rule learns what is normal."""


@dataclass(frozen=True, slots=True)
class Bounds:
    """The largest loss and the largest gradient norm that do not count as spikes."""

    loss: float
    grad_norm: float

    def exceeded_by(self, loss: float, grad_norm: float) -> AnomalyKind | None:
        """Return the kind of spike that a step with these values is, if it is one."""
        if loss > self.loss:
            return AnomalyKind.SPIKE
        return AnomalyKind.GRAD_NORM if grad_norm > self.grad_norm else None


class SpikeDetector:
    """Detects spikes in the loss and the gradient norm, from their values in earlier steps.

    `in_a_row` counts the consecutive spikes up to the latest step. Two detectors that started at
    different steps agree if they have observed the same steps since they first had enough history
    to set thresholds (`bounds`).
    """

    def __init__(self, settings: SpikeConfig) -> None:
        self._loss: _Series
        self._grad_norm: _Series
        if settings.rule == "megatron":
            self._loss, self._grad_norm = (_LargestOfFirst(settings) for _ in range(2))
        else:
            self._loss = _Scatter(settings)
            self._grad_norm = _OfLogarithm(_Scatter(settings))
        self.in_a_row = 0

    @property
    def bounds(self) -> Bounds | None:
        """The spike bounds of the next step, or None while too few steps are known."""
        loss = self._loss.bound
        grad_norm = self._grad_norm.bound
        return None if loss is None or grad_norm is None else Bounds(loss, grad_norm)

    def observe(self, loss: float, grad_norm: float, in_a_row: int) -> None:
        """Record the finite loss and gradient norm of a step.

        `in_a_row` counts the consecutive spikes up to and including this step.
        """
        self.in_a_row = in_a_row
        self._loss.observe(loss, in_a_row)
        self._grad_norm.observe(grad_norm, in_a_row)


class _Series(Protocol):
    """The history of the loss or the gradient norm. `bound` is the largest normal next value."""

    @property
    def bound(self) -> float | None: ...
    def observe(self, value: float, in_a_row: int) -> None: ...


class _Scatter:
    """A spike threshold based on how far a metric's recent values deviate from their trend."""

    def __init__(self, settings: SpikeConfig) -> None:
        self.bound: float | None = None
        self._threshold = settings.threshold
        self._patience = settings.patience
        self._values: deque[float] = deque(maxlen=max(2, settings.window // STEPS_PER_TREND))
        # The recent deviations from the trend, in a ring buffer because their order is irrelevant.
        self._above = np.zeros(settings.window)
        self._known = 0
        # The deviation that counts as near a spike, and whether the last two values exceeded it.
        self._near = math.inf
        self._nears: deque[bool] = deque(maxlen=2)

    def observe(self, value: float, in_a_row: int) -> None:
        """Add one step's loss or log gradient norm to the history, and update the threshold."""
        if len(self._values) == self._values.maxlen:
            above = value - _middle(self._values)
            self._nears.append(above > self._near)
            if not in_a_row:
                self._above[self._known % len(self._above)] = above
                self._known += 1
        if not 0 < in_a_row < self._patience:
            self._values.append(value)
        if self._known >= len(self._above):
            self._update_bound()

    def _update_bound(self) -> None:
        above = np.sort(self._above)
        trend = _middle(self._values)
        window = len(self._above)
        middle = above[window // 2]
        deviation = np.sort(np.abs(above - middle))[window // 2]
        deviation = max(deviation, QUIET * max(1.0, abs(trend)))
        largest = above[-1] - middle
        large = above[-max(1, window // STEPS_PER_RANK)] - middle
        self._near = middle + max(NEAR * self._threshold * deviation, NEAR_LARGEST * large)
        far = middle + max(self._threshold * deviation, ABOVE_LARGEST * largest)
        self.bound = trend + float(self._near if any(self._nears) else far)


def _middle(values: Iterable[float]) -> float:
    """Return the median, or the upper of the two middle values."""
    ordered = sorted(values)
    return ordered[len(ordered) // 2]


class _OfLogarithm:
    """Spike detection on a metric's logarithm, whose noise is more uniform than the metric's."""

    def __init__(self, logarithm: _Series) -> None:
        self._logarithm = logarithm

    @property
    def bound(self) -> float | None:
        bound = self._logarithm.bound
        return None if bound is None else math.exp(min(bound, MAX_LOGARITHM))

    def observe(self, value: float, in_a_row: int) -> None:
        self._logarithm.observe(math.log(max(value, MIN_VALUE)), in_a_row)


class _LargestOfFirst:
    """megatron-core's spike threshold: a multiple of the peak magnitude in the first 100 steps."""

    def __init__(self, settings: SpikeConfig) -> None:
        self.bound: float | None = None
        self._factor = settings.threshold
        self._known = 0
        self._largest = 0.0

    def observe(self, value: float, in_a_row: int) -> None:
        if self._known < FIRST_VALUES:
            self._known += 1
            self._largest = max(self._largest, abs(value))
        if self._known == FIRST_VALUES:
            self.bound = self._factor * self._largest

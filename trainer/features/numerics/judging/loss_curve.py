"""Follows a job's loss curve, and tells when a spike begins and when it is over.

This module is pure. All that a curve knows follows from its `points`, so a new process continues
where an old one stopped by adding them again.

A step is a spike by the detector's rule, or if it has risen to a multiple of the recent level. The
detector gets used to high values within a few steps, whereas such a rise never enters the level.
"""

from __future__ import annotations

import math
from collections import deque
from statistics import median
from typing import Final, NamedTuple

from everstep.elastic.config.numerics import SpikeConfig
from everstep.elastic.protocol.anomalies import AnomalyKind
from everstep.trainer.features.numerics.judging.spike import FIRST_VALUES, Bounds, SpikeDetector
from everstep.trainer.features.numerics.judging.trigger import LARGE_RISE

LONGEST_SPIKE: Final = 2000
"""The number of steps after which a value that has not come down counts as the new normal."""
LEVEL_STEPS: Final = 32
"""The number of latest steps without a large rise whose median is the level."""


class Point(NamedTuple):
    """The result of a step. A job that reports no loss has 0."""

    step: int
    loss: float
    grad_norm: float

    @property
    def ruins_weights(self) -> bool:
        """Whether no job survives this update.

        A NaN loss may be only a logged mean over no tokens, and clipping erases an infinite norm.
        """
        return math.isnan(self.grad_norm)


class Rise(NamedTuple):
    """A step's loss and gradient norm as multiples of their recent levels, or 0 without a level."""

    loss: float = 0.0
    grad_norm: float = 0.0


class Reading(NamedTuple):
    """A step's result compared with the earlier ones. `kind` is None if it is normal."""

    point: Point
    kind: AnomalyKind | None = None
    bounds: Bounds | None = None
    in_a_row: int = 0
    """The number of consecutive spikes up to this step by the detector's rule, which is the one
    that a policy follows. `first` is the step of the first."""
    first: int = 0
    rise: Rise = Rise()
    begins_spike: bool = False
    """Whether it is news. A large rise is not, if the detector is used to such rises."""

    def __str__(self) -> str:
        step, loss, norm = self.point
        text = f"iteration {step + 1} had loss {loss:.4g} and gradient norm {norm:.4g}"
        if self.bounds is None:
            return text
        return f"{text} (normal: up to {self.bounds.loss:.4g} and {self.bounds.grad_norm:.4g})"


class LossCurve:
    """The recent `points` of a job. At most `span` of them matter.

    In a job that `rolls_back` by itself, every alarm opens a spike until that is decided, so that
    retention keeps a checkpoint to return to.
    """

    def __init__(self, settings: SpikeConfig, *, rolls_back: bool = False) -> None:
        self._patience = settings.patience if rolls_back else 0
        self._detector = SpikeDetector(settings)
        self._kept = 2 * max(settings.window, FIRST_VALUES)
        self.span = self._kept + LONGEST_SPIKE
        self.points: deque[Point] = deque()
        self.spike_since: int | None = None
        """The first step of a spike from which the loss or the norm has not recovered. This
        outlasts the detector's alarms, which end once its trend has caught up. The norm counts
        only with a large rise, since a smaller batch may well double it for good."""
        self._normal = Bounds(math.inf, math.inf)
        self._loss_level = _Level()
        self._norm_level = _Level()
        self._first = 0
        self._window = settings.window
        self._last_spike = -math.inf

    def add(self, step: int, loss: float, grad_norm: float) -> Reading:
        """Judge the next step. One without a finite norm, as in a float16 overflow, is ignored."""
        point = Point(step, loss if math.isfinite(loss) else 0.0, grad_norm)
        if not math.isfinite(grad_norm):
            return Reading(point)
        if len(self.points) >= self.span:
            self._accept_as_normal()
        bounds = self._detector.bounds
        reading = self._judge(point, bounds) if bounds else Reading(point)
        self._detector.observe(point.loss, grad_norm, reading.in_a_row)
        if reading.kind:
            self._last_spike = step
        if reading.rise.loss < LARGE_RISE:
            self._loss_level.add(point.loss)
        if reading.rise.grad_norm < LARGE_RISE:
            self._norm_level.add(grad_norm)
        self.points.append(point)
        if self.spike_since is None:
            self._forget_old_points()
        return reading

    def not_finite(self, point: Point) -> Reading:
        """Judge the next step, whose update was applied despite a NaN or an infinity."""
        kind = AnomalyKind.NAN if math.isnan(point.loss + point.grad_norm) else AnomalyKind.INF
        in_a_row = self._detector.in_a_row
        first = self._first if in_a_row else point.step
        self.add(*point)
        return Reading(point, kind, None, in_a_row + 1, first)

    def _accept_as_normal(self) -> None:
        self.spike_since = None
        self._forget_old_points()
        for point in self.points:
            self._loss_level.add(point.loss)
            self._norm_level.add(point.grad_norm)

    def _forget_old_points(self) -> None:
        while len(self.points) > self._kept:
            self.points.popleft()

    def _judge(self, point: Point, by_rule: Bounds) -> Reading:
        step, loss, norm = point
        loss_level = self._loss_level.value
        norm_level = self._norm_level.value
        rise = Rise(loss / loss_level, norm / norm_level)
        large = Bounds(LARGE_RISE * loss_level, LARGE_RISE * norm_level)
        bounds = Bounds(min(by_rule.loss, large.loss), min(by_rule.grad_norm, large.grad_norm))
        kind = by_rule.exceeded_by(loss, norm)
        in_a_row = self._detector.in_a_row + 1 if kind else 0
        if max(rise) >= LARGE_RISE:
            kind = AnomalyKind.SPIKE if rise.loss >= LARGE_RISE else AnomalyKind.GRAD_NORM
        normal = Bounds(bounds.loss, large.grad_norm)
        if normal.exceeded_by(loss, norm) or 0 < in_a_row <= self._patience:
            if self.spike_since is None:
                self.spike_since = step
                self._normal = normal
        elif not self._normal.exceeded_by(loss, norm):
            self.spike_since = None
        if kind is None:
            return Reading(point, None, bounds, rise=rise)
        if in_a_row <= 1:
            self._first = step
        begins_spike = in_a_row == 1 or step - self._last_spike > self._window
        return Reading(point, kind, bounds, in_a_row, self._first, rise, begins_spike)


class _Level:
    """The recent level of the loss or of the gradient norm."""

    def __init__(self) -> None:
        self._values: deque[float] = deque(maxlen=LEVEL_STEPS)

    def add(self, value: float) -> None:
        # 0 stands for a value that the step did not report.
        if value:
            self._values.append(value)

    @property
    def value(self) -> float:
        """The level, or infinity if factors mean nothing, as for a loss that can be negative."""
        return median(self._values) if min(self._values, default=0.0) > 0 else math.inf

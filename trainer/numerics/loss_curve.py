"""Follows a job's loss curve, and tells when a spike begins and when it is over.

This module is pure. All that a curve knows follows from its `points`, so a new process continues
where an old one stopped by adding them again.
"""

from __future__ import annotations

import math
from collections import deque
from statistics import median
from typing import Final, NamedTuple

from everstep.elastic.config.numerics import SpikeConfig
from everstep.elastic.protocol.anomalies import AnomalyKind
from everstep.trainer.numerics.spike import FIRST_VALUES, Bounds, SpikeDetector

LONGEST_SPIKE: Final = 2000
"""The number of steps after which a loss that has not come down counts as the new normal."""
USUAL_STEPS: Final = 9
"""The number of latest steps whose median is the usual value."""


class Point(NamedTuple):
    """The result of a step. A job that reports no loss has 0."""

    step: int
    loss: float
    grad_norm: float


class Reading(NamedTuple):
    """A step's result compared with the earlier ones. `kind` is None if it is normal."""

    point: Point
    kind: AnomalyKind | None = None
    bounds: Bounds | None = None
    in_a_row: int = 0
    """The number of consecutive spikes up to this step. `first` is the step of the first."""
    first: int = 0
    is_borderline: bool = False
    """Whether a normal result is nearer to a bound than to the usual value."""

    def __str__(self) -> str:
        step, loss, norm = self.point
        text = f"iteration {step + 1} had loss {loss:.4g} and gradient norm {norm:.4g}"
        if self.bounds is None:
            return text
        return f"{text} (normal: up to {self.bounds.loss:.4g} and {self.bounds.grad_norm:.4g})"


class LossCurve:
    """The recent `points` of a job. At most `span` of them matter."""

    def __init__(self, settings: SpikeConfig) -> None:
        self._detector = SpikeDetector(settings)
        self._kept = 2 * max(settings.window, FIRST_VALUES)
        self.span = self._kept + LONGEST_SPIKE
        self.points: deque[Point] = deque()
        self.spike_since: int | None = None
        """The first step of a spike from which the loss has not recovered. This outlasts the
        detector's alarms, which end once its trend has caught up."""
        self._normal_loss = math.inf
        self._first = 0

    def add(self, step: int, loss: float, grad_norm: float) -> Reading:
        """Judge the next step. One without a finite norm, as in a float16 overflow, is ignored."""
        point = Point(step, loss if math.isfinite(loss) else 0.0, grad_norm)
        if not math.isfinite(grad_norm):
            return Reading(point)
        bounds = self._detector.bounds
        reading = self._judge(point, bounds) if bounds else Reading(point)
        self._detector.observe(point.loss, grad_norm, reading.in_a_row)
        self.points.append(point)
        while self.spike_since is None and len(self.points) > self._kept:
            self.points.popleft()
        return reading

    def not_finite(self, point: Point) -> Reading:
        """Return the reading of a step whose update was applied despite a NaN or an infinity."""
        kind = AnomalyKind.NAN if math.isnan(point.loss + point.grad_norm) else AnomalyKind.INF
        in_a_row = self._detector.in_a_row
        return Reading(point, kind, None, in_a_row + 1, self._first if in_a_row else point.step)

    def _judge(self, point: Point, bounds: Bounds) -> Reading:
        kind = bounds.exceeded_by(point.loss, point.grad_norm)
        if len(self.points) >= self.span or (kind is None and point.loss <= self._normal_loss):
            self.spike_since = None
        elif kind is not None and self.spike_since is None:
            self.spike_since, self._normal_loss = point.step, bounds.loss
        if kind is None:
            return Reading(point, None, bounds, is_borderline=self._is_borderline(point, bounds))
        if not self._detector.in_a_row:
            self._first = point.step
        return Reading(point, kind, bounds, self._detector.in_a_row + 1, self._first)

    def _is_borderline(self, point: Point, bounds: Bounds) -> bool:
        _, losses, norms = zip(*(self.points[i] for i in range(-USUAL_STEPS, 0)), strict=True)
        halfway = Bounds((median(losses) + bounds.loss) / 2, (median(norms) + bounds.grad_norm) / 2)
        return halfway.exceeded_by(point.loss, point.grad_norm) is not None

"""Decides which rises of the loss or the gradient norm are worth a rerun. This module is pure.

A rerun that only confirms a spike has wasted its time, so the job then trains a multiple of that
time without rerunning such spikes. A faulty GPU must not hide behind them, so a result far beyond
all that the data has explained is still rerun. There can be only a few of those, because each one
raises that bar, and their time is made up for as well.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

HUGE_RISE: Final = 1000.0
"""The factor over the recent level from which every job reruns a step. A rerun starts the script
again, so this must be a rise that hardly any healthy job has."""
LARGE_RISE: Final = 5.0
"""The factor from which a step is a spike whatever the detector says. Healthy jobs have those."""
CLEAR_RISE: Final = 2.0
"""The factor from which a rerun has not made a large rise go away."""
TRAINING_PER_RERUN: Final = 1000.0
"""The seconds of training that make up for a second of a fruitless rerun. That is 0.1 %, which
leaves as much again for the backoff during which a run ends."""


class Rise(NamedTuple):
    """A step's loss and gradient norm as multiples of their recent levels, or 0 without a level.

    That of a NaN is infinite.
    """

    loss: float = 0.0
    grad_norm: float = 0.0


class Backoff(NamedTuple):
    """The `seconds` of training that are left of a backoff, and the rises that have caused it."""

    seconds: float = 0.0
    loss: float = 1.0
    grad_norm: float = 1.0
    covers_not_finite: bool = False
    """Whether the job has trained on a NaN or an infinity, which says nothing about other rises."""

    def unexplained(self, rise: Rise) -> float:
        """Return the largest factor of a rise that is far beyond those of the data, or 0."""
        if math.inf in rise and not self.covers_not_finite:
            return math.inf
        pairs = zip(_finite_part(rise), (self.loss, self.grad_norm), strict=True)
        return max((new for new, seen in pairs if new >= LARGE_RISE * seen), default=0.0)

    def after(self, rise: Rise, step_seconds: float, rerun_seconds: float = 0.0) -> Backoff:
        """Return the backoff once a step is trained on, after reruns that took `rerun_seconds`."""
        owed = TRAINING_PER_RERUN * rerun_seconds
        if owed > 0 and max(rise) >= CLEAR_RISE:
            loss, grad_norm = _finite_part(rise)
            return Backoff(
                self.seconds + owed,
                max(self.loss, loss),
                max(self.grad_norm, grad_norm),
                self.covers_not_finite or math.inf in rise,
            )
        # A spike that has vanished raises no bar, but its time must be made up for all the same.
        left = self.seconds + owed - step_seconds
        return self._replace(seconds=left) if left > 0 else Backoff()


def _finite_part(rise: Rise) -> Rise:
    return Rise(*(factor if math.isfinite(factor) else 0.0 for factor in rise))

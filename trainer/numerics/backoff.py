"""Decides which rises of the loss or the gradient norm are worth a rerun. This module is pure.

A rerun that only confirms a spike has wasted its time, so the job then trains a multiple of that
time without rerunning such spikes. A faulty GPU must not hide behind them, so a result far beyond
all that the data has explained is still rerun. There can be only a few of those, because each one
raises that bar, and their time is made up for as well.
"""

from __future__ import annotations

from typing import Final, NamedTuple

LARGE_RISE: Final = 5.0
"""The factor over the recent level from which every job reruns a step."""
CLEAR_RISE: Final = 2.0
"""The factor from which a rerun has not made a large rise go away."""
NOT_FINITE_RISE: Final = 1e300
"""The rise of a NaN or an infinity, as a number that JSON can hold."""
TRAINING_PER_RERUN: Final = 1000.0
"""The seconds of training that make up for a second of a fruitless rerun. That is 0.1 %, which
leaves as much again for the backoff during which a run ends."""


class Rise(NamedTuple):
    """A step's loss and gradient norm as multiples of their recent levels, or 0 without a level."""

    loss: float = 0.0
    grad_norm: float = 0.0


class Backoff(NamedTuple):
    """The `seconds` of training that are left of a backoff, and the rises that have caused it."""

    seconds: float = 0.0
    loss: float = 1.0
    grad_norm: float = 1.0

    def wants_rerun(self, rise: Rise) -> bool:
        """Return whether a step with this rise is rerun, even if no policy asks for that."""
        return rise.loss >= LARGE_RISE * self.loss or rise.grad_norm >= LARGE_RISE * self.grad_norm

    def after(self, rise: Rise, step_seconds: float, rerun_seconds: float = 0.0) -> Backoff:
        """Return the backoff once a step is trained on, after reruns that took `rerun_seconds`."""
        if rerun_seconds > 0 and max(rise) >= CLEAR_RISE:
            return Backoff(
                self.seconds + TRAINING_PER_RERUN * rerun_seconds,
                max(self.loss, rise.loss),
                max(self.grad_norm, rise.grad_norm),
            )
        left = self.seconds - step_seconds
        return self._replace(seconds=left) if left > 0 else Backoff()

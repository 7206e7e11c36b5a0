"""Decides which steps are worth a replay. This module is pure.

Replays are paid for afterwards, by so many steps without any that they take 0.1% of the time.
Counting steps rather than seconds lets all ranks agree without a word. A faulty GPU must not hide
behind spiky data, so a result far beyond the spikes that are being paid for is still replayed.
There can be only a few of those, because each one raises that bar, and they are paid for as well.
"""

from __future__ import annotations

import math
from typing import Final, NamedTuple

LARGE_RISE: Final = 5.0
"""The factor over the recent level from which a step is a spike. Healthy jobs have those."""
HUGE_RISE: Final = 1000.0
"""The factor from which a replay is worth repeating the side effects of the script's own code in
the model. Hardly any healthy job has such a rise."""
STEPS_PER_RUN: Final = 1100
"""The steps that pay for one more run of the passes, which takes longer with all checks on."""


class Trigger(NamedTuple):
    """The replays that a job is still paying for."""

    paid_at: int = 0
    """The first step by which they are paid for."""
    explained: float = 1.0
    """The largest finite rise that has caused them."""
    survives_not_finite: bool = False
    """Whether the job has trained on an infinity or a NaN, which says nothing about other rises."""

    def threshold(self, step: int, *, has_own_code: bool) -> float:
        """Return the finite rise from which `step` is replayed."""
        least = HUGE_RISE if has_own_code else LARGE_RISE
        return max(least, LARGE_RISE * self._at(step).explained)

    def fires(self, step: int, rise: float, *, has_own_code: bool) -> bool:
        """Return whether `step` is replayed. The `rise` of a NaN is infinite."""
        if math.isinf(rise):
            return not self._at(step).survives_not_finite
        return rise >= self.threshold(step, has_own_code=has_own_code)

    def after(self, step: int, rise: float, runs: int, *, is_of_data: bool) -> Trigger:
        """Return the trigger after so many more `runs` of a step."""
        paid_at, explained, survives = self._at(step)
        paid_at += runs * STEPS_PER_RUN
        if math.isinf(rise):
            return Trigger(paid_at, explained, survives_not_finite=True) if is_of_data else self
        return Trigger(paid_at, max(explained, rise), survives)

    def _at(self, step: int) -> Trigger:
        return self if step < self.paid_at else Trigger(step)

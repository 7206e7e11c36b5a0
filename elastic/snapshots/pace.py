"""Decides how many steps lie between two snapshots. This module is pure.

Every rank has a `Pace`, and gives it the same steps and vote results, so all take the same
snapshots. A *cost* is the time for which one snapshot delays training, in steps.
"""

from __future__ import annotations

import math
from typing import Literal, TypeAlias

from everstep.elastic.protocol.snapshots import IntervalCause
from everstep.elastic.snapshots.commits import SLOTS

WINDOW_STEPS = 20
"""The fewest steps over which the interval and the cost are averaged."""
LONGEST_INTERVAL = 100
"""A step is reported only with its snapshot, so a job with rarer ones would look stuck."""
SHORTER_BY = 0.75
"""The interval shrinks only by this factor or more, so that it does not follow noise."""
SECONDS_AT_RISK = 120.0
"""The most work that `auto` lets a failure undo."""
NEGLIGIBLE_COST = 0.001
"""Below this cost, `auto` has too little to gain from leaving a step without a snapshot."""

Limit: TypeAlias = float | Literal["auto"] | None
"""A value of megatron.max_snapshot_overhead."""


def snapshot_interval(
    limit: Limit, cost: float, step_seconds: float, between_failures: float
) -> int:
    """Return the steps from one snapshot to the next, given the expected seconds between failures.

    Snapshots take cost / interval of the time, and a failure undoes half an interval on average.
    `auto` minimizes the sum, by Young's formula. If `between_failures` is 0, which means unknown,
    failures count as rare.
    """
    if limit is None:
        return 1
    if limit != "auto":
        return max(1, math.ceil(min(cost / limit, LONGEST_INTERVAL)))
    if cost < NEGLIGIBLE_COST or step_seconds <= 0:
        return 1
    best = math.sqrt(2 * cost * (between_failures or math.inf) / step_seconds)
    # A recovery that is checked goes back to the snapshot before the newest.
    safe = SECONDS_AT_RISK // (2 * step_seconds)
    return max(1, round(min(best, safe, LONGEST_INTERVAL)))


class Pace:
    """The interval between the snapshots of one plan, in which each rank has `slots` buffers.

    With a `limit`, snapshots may add that fraction to the time of the steps.
    """

    def __init__(self, limit: Limit, slots: int = SLOTS) -> None:
        self._limit, self.slots = limit, slots
        self._cost: float | None = None
        self._for_cost = 1
        self._newest: int | None = None
        self._steps = self._taken = 0
        self._was_late = False
        self._achieved = 0.0
        """The interval of the last window if a due snapshot found no buffer, and otherwise 0."""

    @property
    def planned(self) -> int:
        """The interval that host memory and the limit allow."""
        # A commit takes two steps, and without a third buffer the next snapshot must wait for it.
        return max(self._for_cost, 1 if self.slots == SLOTS else 2)

    @property
    def interval(self) -> float:
        """The average number of steps between two snapshots."""
        return max(float(self.planned), self._achieved)

    @property
    def cause(self) -> IntervalCause:
        """What decides the interval."""
        if self.planned == 1 or self._achieved > self.planned:
            return "copying"
        return "overhead" if self.planned == self._for_cost else "memory"

    @property
    def overhead(self) -> float | None:
        """The fraction that snapshots add to the time of the steps, once it is measured."""
        return None if self._cost is None else self._cost / self.interval

    def is_due(self, step: int) -> bool:
        """Return whether `step` should get a snapshot. The first step of a plan always does."""
        return self._newest is None or step >= self._newest + self.planned

    def delays_commit(self, step: int) -> bool:
        """Return whether the vote after `step` should leave the newest snapshot uncommitted.

        A recovery is checked by repeating a step between two snapshots, so the earlier one must
        stay until the next is due. Other recoveries load the newest, committed or not.
        """
        return not self.is_due(step + 1)

    def step_ends(self, step: int, has_snapshot: bool) -> bool:
        """Count a step, and return whether it ends a window, after which the cost is voted on."""
        is_due = self.is_due(step)
        self._was_late |= is_due and not has_snapshot
        self._steps += 1
        if has_snapshot:
            self._newest, self._taken = step, self._taken + 1
        if self._steps < WINDOW_STEPS or not is_due:
            return False
        self._achieved = round(self._steps / max(1, self._taken), 1) * self._was_late
        self.restart_window()
        return True

    def restart_window(self) -> None:
        """Leave the steps so far out of the next average."""
        self._steps, self._taken, self._was_late = 0, 0, False

    def adopt(self, cost: float) -> None:
        """Choose the interval for the highest cost that any rank has measured."""
        self._cost = cost
        needed = snapshot_interval(self._limit, cost, 0.0, 0.0)
        if not SHORTER_BY * self._for_cost < needed < self._for_cost:
            self._for_cost = needed

"""Decides how many steps lie between two snapshots. This module is pure.

Every rank has a `Pace`, and gives it the same steps and vote results, so all take the same
snapshots. A *cost* is the time for which one snapshot delays training, in steps.

A rank that wants a snapshot early says so in the vote after its step, and waits for the result. If
all have said so, all are waiting, and take it there. Otherwise some have begun the next step, and
join in when they count the vote at its end. So no rank waits while none wants a snapshot.

If a snapshot is *cheap*, every step gets one, and the interval only spaces out the backups. The
steps between them get local copies (`commits`). A single node has no backups, so its interval is 1.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection
from itertools import pairwise
from statistics import median
from typing import Literal, TypeAlias

from everstep.elastic.protocol.snapshots import IntervalCause
from everstep.elastic.snapshots.commits import MIN_SLOTS, SLOTS

WINDOW_STEPS = 20
"""The fewest steps over which the interval and the cost are averaged."""
LONGEST_INTERVAL = 100
"""Each rank keeps the reports of its uncommitted steps, and sends them all with the commit."""
MIN_CHANGE = 0.75
"""The interval changes only by this factor or more, so that it does not follow noise."""
COMMIT_STEPS = 2
"""The steps from a snapshot to its commit, if it is copied within a step."""
SECONDS_AT_RISK = 120.0
"""The most work that `auto` lets a failure undo, unless snapshots are costly."""
COSTLY_OVERHEAD = 0.002
"""Snapshots are costly if keeping to SECONDS_AT_RISK adds more than this to the step time."""
COSTLY_SECONDS_AT_RISK = 600.0
"""The most work that `auto` lets a failure undo if they are."""
MIN_COST = 0.001
"""`auto` assumes at least this cost, as a hidden copy still uses CPUs and the network."""
CHEAP = 0.001
"""Below this cost, every step gets at least a local copy."""

# The flags in which a rank says when it wants the next snapshot.
AS_PLANNED = "as planned"
EARLY = "early"
URGENT = "urgent"

Limit: TypeAlias = float | Literal["auto"] | None
"""A value of megatron.max_snapshot_overhead."""


def snapshot_interval(
    limit: Limit,
    cost: float,
    step_seconds: float,
    between_failures: float,
    commit_steps: int = COMMIT_STEPS,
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
    if step_seconds <= 0:
        return 1
    young = math.sqrt(2 * max(cost, MIN_COST) * (between_failures or math.inf) / step_seconds)
    best = max(1, round(min(young, LONGEST_INTERVAL)))
    return min(best, _longest_allowed(cost, step_seconds, commit_steps))


def is_cheap(limit: Limit, cost: float) -> bool:
    """Return whether a copy of every step costs next to nothing, and no more than the `limit`."""
    return cost < (CHEAP if limit is None or limit == "auto" else min(CHEAP, limit))


def _longest_allowed(cost: float, step_seconds: float, commit_steps: int) -> int:
    usual = _longest_within(SECONDS_AT_RISK, step_seconds, commit_steps)
    if cost / usual <= COSTLY_OVERHEAD:
        return usual
    return _longest_within(COSTLY_SECONDS_AT_RISK, step_seconds, commit_steps)


def _longest_within(seconds: float, step_seconds: float, commit_steps: int) -> int:
    # Until a snapshot is committed, a recovery that is checked may load the one before it.
    return max(1, int(seconds // step_seconds) - commit_steps) if step_seconds > 0 else 1


class Pace:
    """The snapshots of one plan, in which each rank has memory for `slots` buffers.

    After each step, a rank casts its `ballot`, reads the result at once if it `awaits_vote`, takes
    a snapshot if `decide` says so, and calls `step_ends`. `now` is a time on the rank's own clock.
    """

    shortest_interval = 1
    """`everstep verify` raises this, because its jobs end before the first cost is measured."""

    def __init__(
        self,
        limit: Limit,
        slots: int = SLOTS,
        between_failures: float = 0.0,
        *,
        has_backups: bool = True,
    ) -> None:
        self._has_backups = has_backups
        self._is_cheap = False
        self.local_copies_fit: bool | None = None
        """Whether all nodes have the memory for them, or None until the ranks have looked."""
        self._limit = limit
        self.slots = slots
        self._between_failures = between_failures
        self._cost: float | None = None
        self._for_cost = 1
        self._newest: int | None = None
        self._steps = self._taken = 0
        self._was_late = False
        self._is_every_step = False
        """Whether snapshots have been due in a row, if only because the ranks ask for each."""
        self._achieved = 0.0
        """The interval of the last window if a due snapshot found no buffer, and otherwise 0."""
        self._commit_steps = COMMIT_STEPS
        self.avoided_overhead: float | None = None
        """What keeping to SECONDS_AT_RISK would add to the steps, while `auto` risks more."""

        # The rest differs from rank to rank, and so only decides ballots.
        self._is_wanted = self._is_urgent = False
        self._ends: deque[float] = deque(maxlen=WINDOW_STEPS + 1)
        self._taken_at = 0.0
        self.awaits_vote = False
        """Whether the latest ballot asks for a snapshot that is not due, or for a commit."""

    @property
    def planned(self) -> int:
        """The interval that host memory and the limit allow."""
        # A commit takes two steps, and without a third buffer the next snapshot must wait for it.
        return max(self._for_cost, self.shortest_interval, 1 if self.slots == SLOTS else 2)

    @property
    def needed_slots(self) -> int:
        """The number of buffers that the snapshots need at present."""
        return self.slots if self.planned == 1 or self._is_every_step else MIN_SLOTS

    @property
    def interval(self) -> float:
        """The average number of steps between two snapshots, without those that are asked for."""
        return max(float(self.planned), self._achieved)

    @property
    def wants_local_copies(self) -> bool:
        """Whether the steps without a snapshot should get a local copy, if those fit."""
        return self._is_cheap and self._has_backups and self.slots == SLOTS and self.interval > 1

    @property
    def takes_local_copies(self) -> bool:
        """Whether the steps without a snapshot get a local copy."""
        return self.wants_local_copies and bool(self.local_copies_fit)

    @property
    def cause(self) -> IntervalCause:
        """What decides the interval."""
        if self.planned == 1 or self._achieved > self.planned:
            return "copying"
        if self._cost is None and self._limit is not None:
            # Two buffers are no shortage, unless the cost turns out to call for every step.
            return "overhead"
        return "overhead" if self.planned in (self._for_cost, self.shortest_interval) else "memory"

    @property
    def overhead(self) -> float | None:
        """The fraction that snapshots add to the time of the steps, once it is measured."""
        if self._cost is None or self.takes_local_copies:
            return self._cost
        return self._cost / self.interval

    @property
    def step_seconds(self) -> float:
        """The median time from one of the recent steps to the next, or 0 if it is unknown."""
        return median([end - start for start, end in pairwise(self._ends)] or [0.0])

    def ask(self, *, is_urgent: bool = False) -> None:
        """Vote for a snapshot from now on, until one is taken.

        If the request `is_urgent`, vote for committing every step before the next one begins.
        """
        self._is_wanted = True
        self._is_urgent |= is_urgent

    def ballot(self, step: int, now: float) -> list[str]:
        """Return this rank's flags in the vote after `step`, if training continues."""
        self._ends.append(now)
        is_early = not self.is_due(step) and (self._is_wanted or self._risks_too_much(now))
        self.awaits_vote = self._is_urgent or is_early
        return [URGENT if self._is_urgent else EARLY if is_early else AS_PLANNED]

    def _risks_too_much(self, now: float) -> bool:
        """Return whether an evaluation or slower steps have used up the time of the interval."""
        if self._limit != "auto" or self._for_cost == 1:
            return False
        # This is when a snapshot of the next step would be committed.
        committed_at = now + (1 + self._commit_steps) * self.step_seconds
        allowed = SECONDS_AT_RISK if self.avoided_overhead is None else COSTLY_SECONDS_AT_RISK
        return committed_at - self._taken_at > allowed

    def is_due(self, step: int, flags: Collection[str] = ()) -> bool:
        """Return whether `step` should get a snapshot. The first step of a plan always does.

        `flags` is the result of the vote after that step, if this rank has awaited it.
        """
        if flags and AS_PLANNED not in flags:
            return True
        return self._newest is None or step >= self._newest + self.planned

    def decide(self, step: int, flags: Collection[str]) -> bool:
        """Return whether a snapshot `is_due` after `step`, and update `needed_slots` for it."""
        is_due = self.is_due(step, flags)
        self._is_every_step = is_due and (self._is_every_step or self._newest == step - 1)
        return is_due

    def count(self, flags: Collection[str], step: int, committed: int | None) -> None:
        """Take in a vote that was counted after `step`, and the snapshot that it committed."""
        self._is_urgent |= URGENT in flags
        self._is_wanted |= EARLY in flags and AS_PLANNED in flags
        if committed is not None:
            self._commit_steps = max(COMMIT_STEPS, step - committed)

    def step_ends(self, step: int, has_snapshot: bool) -> bool:
        """Count a step, and return whether it ends a window, after which the cost is voted on."""
        is_due = self.is_due(step)
        self._was_late |= is_due and not has_snapshot
        self._steps += 1
        if has_snapshot:
            self._newest = step
            self._taken += 1
            self._is_wanted = False
            self._taken_at = self._ends[-1]
        if self._steps < WINDOW_STEPS or not (is_due or has_snapshot):
            return False
        self._achieved = round(self._steps / max(1, self._taken), 1) if self._was_late else 0.0
        self.restart_window()
        return True

    def restart_window(self) -> None:
        """Leave the steps so far out of the next average."""
        self._steps = 0
        self._taken = 0
        self._was_late = False

    def adopt(self, cost: float, step_seconds: float) -> None:
        """Choose the interval for the highest cost that any rank has measured.

        A small change is ignored, unless the present interval breaks what the setting promises.
        """
        present = self._for_cost
        self._cost = cost
        needed = snapshot_interval(
            self._limit, cost, step_seconds, self._between_failures, self._commit_steps
        )
        tolerance = MIN_CHANGE if self._is_cheap and self._limit == "auto" else 1.0
        self._is_cheap = is_cheap(self._limit, tolerance * cost)
        if self._is_cheap and not self._has_backups and self.slots == SLOTS:
            needed = 1
        longest = _longest_allowed(cost, step_seconds, self._commit_steps)
        must_change = present > longest if self._limit == "auto" else needed > present
        if must_change or min(needed, present) <= MIN_CHANGE * max(needed, present):
            self._for_cost = needed
        usual = _longest_within(SECONDS_AT_RISK, step_seconds, self._commit_steps)
        risks_more = self._limit == "auto" and self._for_cost > usual
        self.avoided_overhead = cost / usual if risks_more else None


def is_urgent_for_some(flags: Collection[str]) -> bool:
    """Return whether an urgent request had reached only some ranks. All have it after this vote."""
    return URGENT in flags and not commits_at_once(flags)


def commits_at_once(flags: Collection[str]) -> bool:
    """Return whether all ranks have voted to commit their step before they begin the next."""
    return URGENT in flags and EARLY not in flags and AS_PLANNED not in flags

"""Has idle GPUs warm up while the job trains, and before they join it. This module is pure.

One cold rank makes all others wait for its CUDA context and its compilers. A new leader simply
repeats the order, which warm workers answer at once.
"""

from __future__ import annotations

from collections.abc import Iterable

from everstep.elastic.controller.base.events import Effect, Send
from everstep.elastic.controller.recovery.in_place import InPlace
from everstep.elastic.controller.state.job import Job
from everstep.elastic.protocol.journal.recovery import (
    SpareWarmedEntry,
)
from everstep.elastic.protocol.messages import (
    StepDone,
    WarmedUp,
    WarmSpares,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member

WARM_UP_STARTS = 4
"""The time for a warm-up, as a multiple of the job's start. It runs once for each kind of stage."""
WORTH_WAITING = 10
"""Newcomers wait for their warm-up only if the rest of the job takes this many times its limit."""


class WarmUps:
    """The warm-ups of the idle workers of `job`. A worker that fails stays a cold spare."""

    def __init__(self, job: Job, in_place: InPlace) -> None:
        self._job = job
        self._in_place = in_place
        self._warm: set[Member] = set()
        self._cold: set[Member] = set()
        self._considered: object = None
        self._step_seconds = 0.0
        self._joins_at: float | None = None
        """The time at which waiting newcomers join even if they are cold."""
        self._is_holding = False

    @property
    def _seconds(self) -> float:
        least = self._job.limits.quiesce_timeout_seconds
        return max(WARM_UP_STARTS * self._in_place.start_seconds, least)

    def record_plan(self, plan: Plan) -> None:
        """Forget the warm processes that a new plan uses or ends."""
        self._warm = self._warm - plan.members if plan.is_in_place else set()
        self._cold -= plan.members
        self._joins_at = None
        self._is_holding = False

    def record_step(self, done: StepDone) -> None:
        """Record a step's time, from which the rest of the job is estimated."""
        self._step_seconds = done.compute_seconds

    def record(self, report: WarmedUp) -> list[Effect]:
        """Record how a warm-up has ended, or that a warm process has died."""
        known = self._cold if report.why_not else self._warm
        if report.member in known:
            return []
        known.add(report.member)
        self._reconsider_growth()
        entry = SpareWarmedEntry(
            generation=report.generation,
            member=str(report.member),
            seconds=round(report.seconds, 3),
            why_not=report.why_not or None,
        )
        return [entry]

    def order(self, now: float) -> list[Effect]:
        """Order the warm-ups that are due. The data indexes exist once a step is committed."""
        job = self._job
        if self._joins_at is not None and now >= self._joins_at:
            self._reconsider_growth()
        # A recovery that repeats a step for its check is not over until the one after that.
        if not job.has_trained or self._is_checking() or self._in_place.why_not(now):
            return []
        available = job.generation, job.members.changes, job.quarantine.held(now)
        if available == self._considered:
            return []
        self._considered = available
        if not (due := self._due(job.members.alive(), now)):
            self._joins_at = None
            return []
        # A spare may also have to import what the measured start had preloaded.
        seconds = self._seconds + job.limits.spawn_timeout_seconds
        return [Send(WarmSpares(job.generation, tuple(sorted(due)), seconds))]

    def are_awaited(self, newcomers: Iterable[Member], now: float) -> bool:
        """Return whether the job should train on without `newcomers` until they are warm."""
        job = self._job
        rest = (job.shape.steps - job.step_in_flight()) * self._step_seconds
        if rest < WORTH_WAITING * self._seconds or self._in_place.why_not(now):
            return False
        if not self._due(newcomers, now):
            return False
        if self._joins_at is None:
            self._joins_at = now + self._seconds
        self._is_holding = now < self._joins_at
        return self._is_holding

    def _is_checking(self) -> bool:
        plan = self._job.plan
        assert plan is not None
        return (
            plan.megatron.check is not None and self._job.step_in_flight() <= plan.resume_step + 1
        )

    def _due(self, members: Iterable[Member], now: float) -> set[Member]:
        idle = set(members) - self._job.placed - self._warm - self._cold
        avoided = self._job.situation(now).avoided if idle else ()
        return {member for member in idle if member.device not in avoided}

    def _reconsider_growth(self) -> None:
        if self._is_holding:
            self._job.members.reconsider()
        self._is_holding = False

"""Weighs a faster layout against the pause that a restart of all ranks takes. This module is pure.

On thousands of GPUs, a repaired node may add a tenth of a percent, while taking it back stops
everybody for minutes. The next recovery takes it back for free, so it joins earlier only if that
pays (`elastic.planning.payoff`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from statistics import median_low

from everstep.elastic.controller.base.events import Effect
from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.explain import few
from everstep.elastic.planning.payoff import RECENT_PAUSES, pays
from everstep.elastic.planning.predictions import throughputs
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.recovery import GrowthPostponedEntry, PlanEntry, ResumedEntry
from everstep.elastic.protocol.messages import StepDone
from everstep.elastic.protocol.topology import Member


class Pauses:
    """The measured cost of restarting the ranks, and the growth that is not yet worth it.

    A pause is measured from a plan to the end of its first step, since that step compiles kernels
    and connects NCCL. Waits for failures to be detected or for GPUs to return are no part of it.
    """

    def __init__(self, job: Job) -> None:
        self._job = job
        self._seconds: deque[float] = deque(maxlen=RECENT_PAUSES)
        self._planned_at: dict[int, float] = {}
        """The time of the newest plan by its generation, until its first step is reported."""
        self._postponed: tuple[float, float] | None = None
        """The throughput without and with the GPUs that wait."""
        self._postponed_size: tuple[int, int] | None = None

    @property
    def seconds(self) -> float:
        """The expected length of a pause, or 0 before the job's first step."""
        # Of two values, the higher is the first start, which may have built the data indexes.
        return median_low(self._seconds) if self._seconds else 0.0

    @property
    def latest(self) -> float:
        """The pause of the newest plan, or 0 before its first step."""
        return self._seconds[-1] if self._seconds and not self._planned_at else 0.0

    def record_plan(self, generation: int, at: float) -> None:
        """Begin measuring the pause of a new plan."""
        self._planned_at = {generation: at}
        self._postponed = None

    def record_step(self, done: StepDone | ResumedEntry) -> None:
        """End the measurement, if this is the first step of the newest plan."""
        if (planned_at := self._planned_at.pop(done.generation, None)) is not None:
            self._seconds.append(max(0.0, done.at - planned_at))

    def recall(self, journaled: Journaled) -> None:
        """Restore the measurements of earlier leaders."""
        first_steps = {entry.generation: entry for entry in journaled.of(ResumedEntry)}
        for plan in journaled.of(PlanEntry):
            self.record_plan(plan.generation, plan.at)
            if plan.generation in first_steps:
                self.record_step(first_steps[plan.generation])

    def pays(self, before: float, after: float, now: float) -> bool:
        """Return whether raising the throughput from `before` to `after` is worth a pause."""
        return pays(before, after, self.seconds, self._job.rates.between_failures(now))

    def postpone_growth(self, newcomers: Sequence[Member], now: float) -> list[Effect]:
        """Return the journal entry that makes these workers wait, unless they are worth a pause."""
        job = self._job
        plan = self._job.plan
        if plan is None or job.shape.megatron.keeps_every_guest:
            return []
        situation = job.situation().with_degraded()
        before, after = throughputs(job.shape, situation, plan)
        if self.pays(before, after, now):
            return []
        self._postponed = before, after
        return [self._entry(newcomers, after / before, now)]

    def postpone_scaling(self, replicas: int, now: float) -> list[Effect]:
        """Return the journal entry for a size that does not pay yet, once for each plan."""
        job = self._job
        if self._postponed_size == (known := (job.generation, replicas)):
            return []
        self._postponed_size = known
        idle = sorted(set(job.members.workers().values()) - job.placed)
        return [self._entry(idle, replicas / job.shape.replicas, now)]

    def reconsider(self, now: float) -> list[Effect]:
        """Have the waiting GPUs considered again, once failures are rare enough for them to pay."""
        if self._postponed is not None and self.pays(*self._postponed, now):
            self._postponed = None
            self._job.members.reconsider()
        return []

    def _entry(self, waiting: Sequence[Member], speedup: float, now: float) -> GrowthPostponedEntry:
        return GrowthPostponedEntry(
            generation=self._job.generation,
            devices=list(few(str(member.device) for member in waiting)),
            gain=round(speedup - 1, 6),
            pause_seconds=round(self.seconds, 1),
            seconds_between_failures=round(self._job.rates.between_failures(now), 1),
        )

"""Corrects the estimated speed of reduced-TP replicas from step times. This module is pure.

A replica that lost a GPU may continue at a reduced TP degree, as a *guest*. If it is slower than
`elastic.planning.costs.guest_costs` predicts, all other replicas wait for it. No rank measures
that wait, so the step time is compared with the step time from before the job had guests. The
comparison is made once after each restart of the ranks.

Slow data loading or a slow GPU would also make steps longer. So the correction is tested by
restarting the ranks with less work for the guests, and is undone if steps do not get shorter.
"""

from __future__ import annotations

from collections import deque
from statistics import median
from typing import NamedTuple

from msgspec.structs import replace

from everstep.elastic.controller.base.events import Effect
from everstep.elastic.controller.changes.pauses import Pauses
from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.choice import choose_replicas
from everstep.elastic.planning.costs.step import running_step
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.recovery import CalibratedEntry
from everstep.elastic.protocol.messages import StepDone
from everstep.elastic.protocol.plan import NoPlan, Plan

# The steps and the seconds that a plan must run before its measured speed is trusted.
MEASURED_STEPS = 20
MEASURED_SECONDS = 60.0
NOISE = 1.05
"""The factor by which a measured time must differ from the estimate to replace it."""
COLD_STEPS = 5
"""The number of first steps that are ignored, because new processes compile kernels in them and
fill caches."""
KEPT_STEPS = 100
"""The largest number of recent steps from which the median step time is taken."""
LATER_GAIN = 1.01
"""The speedup that a second or later correction of the reduced-TP guest replicas' estimated speed
must achieve. The first correction must achieve `NOISE`, which proves that the guests are slow.
Later ones need less, because slow transfers do not shrink with fewer microbatches."""


class _Uncorrected(NamedTuple):
    """The values needed to undo a correction of the estimated speed of reduced-TP replicas.

    `seconds` is the step time before the correction, and `slowdown` is the old estimate. The
    correction is kept if a step afterward takes the expected time, or less than `to_beat` seconds.
    """

    seconds: float
    slowdown: float
    to_beat: float


class GuestCalibration:
    """The measurement of step times that corrects the estimated speed of reduced-TP replicas.

    The results are stored in each plan, so that they survive a change of leader.
    """

    def __init__(self, job: Job, pauses: Pauses) -> None:
        self._job = job
        self._pauses = pauses
        self._seconds: deque[float] = deque(maxlen=KEPT_STEPS)
        """The recent step times, scaled to the plan's average step, to compare plans."""
        self._lengths: dict[int, float] = {}
        """The planned time of each batch size of the latest plan, relative to its average step."""
        self._newest_step = -1
        self._judged = 0
        self._uncorrected: _Uncorrected | None = None
        self._finding = ""
        """The clause that the next plan adds to its reason."""
        self._full_seconds = 0.0
        """The reference time of a step with all GPUs, or 0 if it is unknown."""
        if job.plan is not None:
            self._full_seconds = job.plan.megatron.full_step_seconds
            self._job.learn(guest_slowdown=job.plan.megatron.guest_slowdown)

    def record(self, report: StepDone) -> None:
        """Record the duration of a training step, excluding evaluation and checkpoint saves."""
        job = self._job
        if not report.awaited or report.step <= self._newest_step:
            return
        if (plan := job.plan) is None or report.generation != plan.generation:
            return
        self._newest_step = report.step
        is_warm = report.step >= plan.resume_step + COLD_STEPS
        if job.slow.slowness:
            # The steps before a straggler was detected have also waited for it.
            self._seconds.clear()
        elif is_warm and (length := self._length(plan, report.step_metrics.samples or 0)):
            self._seconds.append(report.compute_seconds / length)

    def annotate_plan(self, plan: Plan) -> Plan:
        """Return `plan` with two measurements stored in it, so that they survive a leader change.

        One is the step time when no GPU has failed. The other is the factor by which reduced-TP
        replicas are slower than estimated.
        """
        before = self._job.plan
        finding = self._finding
        if before is not None and not before.guests and len(self._seconds) >= MEASURED_STEPS:
            self._full_seconds = median(self._seconds) * before.throughput
        if before is not None and before.full_replicas != (size := self._job.shape.full_replicas):
            most = self._job.shape.most_replicas
            self._full_seconds *= (before.full_replicas or most) / (size or most)
        if len(plan.placement) == self._job.shape.workers:
            # Guests that are thought too slow never run, and so could never prove that wrong.
            self._uncorrected = None
            self._job.learn(guest_slowdown=1.0)
        self._seconds.clear()
        self._newest_step = -1
        self._finding = ""
        self._lengths = {}
        megatron_part = replace(
            plan.megatron, guest_slowdown=self._slowdown, full_step_seconds=self._full_seconds
        )
        if not finding and self._slowdown > 1:
            finding = (
                f"guests were measured to take {self._slowdown:.2f} times their estimated time"
            )
        reason = f"{plan.reason}; {finding}" if finding else plan.reason
        return replace(plan, megatron=megatron_part, reason=reason)

    def calibrate(self, now: float) -> list[Effect]:
        """Compare the measured step time with the estimate, once for each plan.

        The ranks restart if the measurement shows that a different plan would be faster.
        """
        job = self._job
        plan = self._job.plan
        if (
            plan is None
            or not (plan.guests or self._uncorrected)
            or job.shape.megatron.keeps_every_guest
            or self._judged == plan.generation
            or job.ending
            or not self._full_seconds
            or len(self._seconds) < MEASURED_STEPS
            or now < job.running_since + MEASURED_SECONDS
        ):
            return []
        self._judged = plan.generation
        seconds = median(self._seconds)
        expected = self._full_seconds / plan.throughput
        before = self._uncorrected
        self._uncorrected = None
        if seconds <= expected * NOISE:
            return []
        if before is not None and seconds >= before.to_beat:
            return self._withdraw(plan, seconds, expected, before, now)
        to_beat = seconds / (LATER_GAIN if before else NOISE)
        before = _Uncorrected(seconds, self._slowdown, to_beat)
        return self._correct(plan, expected, before, now) if plan.guests else []

    def _correct(
        self, plan: Plan, expected: float, before: _Uncorrected, now: float
    ) -> list[Effect]:
        """Correct the estimated speed of reduced-TP replicas from a measured step time.

        The slowest of these replicas is assumed to be busy for the whole step.
        """
        seconds = before.seconds
        guests = running_step(self._job.shape, plan).guests
        estimated = max(run.time for run in guests) * self._full_seconds
        measured = seconds * self._length(plan, sum(plan.batch_split))
        self._job.learn(guest_slowdown=self._slowdown * measured / estimated)
        finding = (
            f"a step with guests took {seconds:.3g} s instead of the expected {expected:.3g} s, so "
            f"guests take {self._slowdown:.2f} times their estimated time"
        )
        entry = self._entry(plan, seconds, expected, finding)
        if restart := self._restart(plan, seconds, finding, now):
            self._uncorrected = before
        return [entry, *restart]

    def _withdraw(
        self, plan: Plan, seconds: float, expected: float, before: _Uncorrected, now: float
    ) -> list[Effect]:
        """Undo the last correction of the estimated speed of reduced-TP replicas.

        Giving these replicas fewer samples did not shorten the step, so the full-TP replicas must
        have become slower. The measured step time therefore becomes the new baseline.
        """
        job = self._job
        self._full_seconds = seconds * plan.throughput
        self._job.learn(guest_slowdown=before.slowdown)
        finding = (
            f"a step took {before.seconds:.3g} s, and {seconds:.3g} s with less work for guests, "
            "so the last correction of their speed is withdrawn"
        )
        result: list[Effect] = [self._entry(plan, seconds, expected, finding)]
        if seconds > before.seconds * (1 + job.shape.rules.least_gain):
            result += self._restart(plan, seconds, finding, now)
            # The plan that the job returns to has been judged before.
            self._judged = job.generation
        return result

    def _restart(self, plan: Plan, seconds: float, finding: str, now: float) -> list[Effect]:
        """Restart the ranks under a faster plan, if the time saved is worth a restart.

        The cost of a restart is estimated from the previous one.
        """
        job = self._job
        shape = self._job.shape
        situation = job.situation().with_degraded()
        refused = situation.guests_refused or situation.guests_paused
        choice = choose_replicas(shape, plan.rows, situation.admitted, situation.preferred, refused)
        if isinstance(choice, NoPlan):
            return []
        present = running_step(shape, plan).throughput
        left = (shape.steps - 1 - job.step_in_flight()) * seconds
        saved = left * (1 - present / choice.throughput)
        cost = job.running_since - job.planned_at
        is_enough = (choice.throughput - present) * shape.replicas > shape.rules.least_gain
        if not is_enough or saved <= max(0.0, cost) + seconds:
            return []
        if not self._pauses.pays(present, choice.throughput, now):
            return []
        self._finding = finding
        gain = choice.throughput / present - 1
        return job.stop_ranks(f"{finding}; another plan gains {gain:.1%}", now, urgent=False)

    def _entry(self, plan: Plan, seconds: float, expected: float, finding: str) -> JournalEntry:
        return CalibratedEntry(
            generation=plan.generation,
            paces={"guests": round(self._slowdown, 3)},
            step_seconds=round(seconds, 4),
            expected_seconds=round(expected, 4),
            reason=finding,
        )

    def _length(self, plan: Plan, samples: int) -> float:
        """Return the time of a step relative to the plan's average, or 0 for an unusual size."""
        shape = self._job.shape
        usual = sum(plan.batch_split)
        if usual == shape.global_batch_size:
            return float(samples == usual)
        if not self._lengths:
            step = running_step(shape, plan)
            for each in filter(None, (step, step.catch_up)):
                size = shape.global_batch_size - each.deferred * shape.micro_batch_size
                self._lengths[size] = each.time * step.throughput
        return self._lengths.get(samples, 0.0)

    @property
    def _slowdown(self) -> float:
        return self._job.shape.megatron.guest_slowdown

"""How a job on everstep's loop responds to an error that repeats. This module is pure.

If a layout with missing GPUs runs out of memory, the job drops its reduced-TP replicas until all
GPUs are back. If nothing is left to try (`elastic.controller.attempts`), a last plan gathers the
surviving state, and the workers save it without running a step.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from everstep.elastic.controller.ending import Ending
from everstep.elastic.controller.events import Effect
from everstep.elastic.controller.generations import Job
from everstep.elastic.controller.same_error import ErrorKind
from everstep.elastic.planning.situation import Situation
from everstep.elastic.protocol.messages import SaveRequested
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.health.hangs import Cause


class EverstepJob(Job):
    """The controller's state of a job on everstep's loop."""

    def plan_now(self, now: float) -> list[Effect]:
        """Judge the latest plan's failure, and then make a new plan, wait or halt."""
        steps = self.quiescence.answers.committed.values()
        entries = self.failures.attempts.close(max((self.commits.newest, *steps)) + 1)
        return entries + super().plan_now(now)

    def break_stall(self, awaited: Iterable[Member], now: float) -> list[Effect]:
        """Start a recovery from a deadlock. Mismatched collectives count as an error of the job."""
        hang, generation = self.stalls.hang, self.generation
        result = super().break_stall(awaited, now)
        if self.generation > generation and hang and hang.cause is Cause.MISMATCH:
            self.failures.attempts.record_error(ErrorKind.HANG, str(hang), now)
        return result

    def situation(self, now: float) -> Situation:
        return self.failures.attempts.avoiding(super().situation(now), self._short_of_memory())

    def _short_of_memory(self) -> set[DeviceId]:
        """Return the GPUs of the reduced-TP replicas that did not fit, while GPUs are missing."""
        shape = self.shape
        if len(self.members.workers()) >= shape.workers:
            return set()
        unfit = {attempt.generation for attempt in self.failures.attempts.unfit()}
        whole = (n for n, plan in self.plans.items() if len(plan.placement) == shape.workers)
        since = max(whole, default=0)
        return {
            member.device
            for number, plan in self.plans.items()
            if number in unfit and number > since
            for row in plan.rows.values()
            if len(row) < shape.tensor * shape.stages
            for _, member in row
        }

    def _publish(self, plan: Plan, now: float) -> list[Effect]:
        attempts, before = self.failures.attempts, self.plan
        if attempts.latest in attempts.unfit() and before is not None:
            dropped = self._short_of_memory().intersection(m.device for m in self.placed)
            is_dropped = dropped and dropped.isdisjoint(m.device for _, m in plan.placement)
            if is_dropped or len(plan.placement) > len(before.placement):
                attempts.acquit()
        if before is not None and before.only_saves:
            if attempts.latest is not None or plan.rolls_back:
                return self.halt("the workers failed again", now)
            plan = replace(plan, only_saves=True, reason=before.reason)
        elif attempts.is_hopeless(plan):
            self.failures.forget_first()
            if plan.rolls_back or not plan.resume_step or not self.saves.is_on:
                return self.halt(attempts.describe(), now)
            plan = replace(plan, only_saves=True, reason=attempts.describe())
            self._end_with(plan, now)
        attempts.begin()
        return super()._publish(plan, now)

    def resume_ending(self, request: SaveRequested | None) -> None:
        """Continue ending the job, if the previous leader had begun to."""
        super().resume_ending(request)
        if self.plan is not None and self.plan.only_saves:
            self._end_with(self.plan, self.planned_at)

    def _end_with(self, plan: Plan, now: float) -> None:
        """Halt once the state that `plan` gathers is saved. An earlier deadline still applies."""
        seconds = self.checkpoint_settings.timeout_seconds
        deadline = self.ending.deadline if self.ending else now + seconds
        self.ending = Ending(self.phases, "halted", plan.reason, plan.resume_step - 2, deadline)

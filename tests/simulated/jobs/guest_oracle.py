"""The additional invariants of a job that may have guests.

`Oracle` checks that one group of replicas is always full, and that committed steps are lost
only together with the memory of full replicas. This module adds the following checks:

- Every sample of a step is computed once.
- Guests are banned only for a reason, and do not run while they are. A rank's refusal outlasts the
  run, and the journal has it once.
- If only guests fail, no committed step is lost and the job completes.
- Guests then become full replicas again when their devices have returned.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from oracle import Oracle
from sim_process import Process
from sim_store import SimChange

from everstep.elastic.controller.base.events import Finish
from everstep.elastic.protocol.attempts import FailureRecord
from everstep.elastic.protocol.bans import Ban, Subject
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import QuarantinedEntry, QuarantineOverEntry
from everstep.elastic.protocol.journal.recovery import GuestsRefusedEntry
from everstep.elastic.protocol.messages import AgentRecord
from everstep.elastic.protocol.plan import Plan

if TYPE_CHECKING:
    from guest_world import GuestWorld

STEPS_TO_GROW = 3
"""So many steps may begin with guests while all devices are there."""


class GuestOracle(Oracle):
    """Knows all."""

    _world: GuestWorld

    def __init__(self, world: GuestWorld) -> None:
        super().__init__(world)
        self._ready: dict[int, int] = {}
        self._quarantined: set[str] = set()
        self._is_refused = self._is_banned = False
        self._banned_gpus: list[Ban] = []
        self._steps_with_all = 0

    def observe(self, process: Process, change: SimChange, before: Any) -> None:
        super().observe(process, change, before)
        if isinstance(record := change.value, AgentRecord):
            self._ready[record.node] = len(record.ready)
        elif isinstance(before, AgentRecord):
            self._ready[before.node] = 0
        elif isinstance(record, FailureRecord):
            self._is_banned = any(ban.subject is Subject.REDUCED_TP for ban in record.bans)
            self._banned_gpus = [ban for ban in record.bans if ban.devices]

    def noted(self, process: Process, note: JournalEntry) -> None:
        super().noted(process, note)
        if isinstance(note, QuarantinedEntry):
            self._quarantined.add(note.device)
        elif isinstance(note, QuarantineOverEntry):
            self._quarantined.discard(note.device)
        elif isinstance(note, GuestsRefusedEntry) and process.name == self._leader:
            reason = note.reason
            self._clock.check(not self._is_refused, "guests are refused twice: %s", reason)
            has_cause = self._world.has_refused or "guests" in reason
            self._clock.check(has_cause, "nobody refused guests: %s", reason)
            self._is_refused |= note.member is not None

    def _check_plan(self, plan: Plan) -> None:
        reported = self._reported_step
        super()._check_plan(plan)
        check, shape = self._clock.check, self._shape
        rules = shape.megatron
        if self._world.only_guests_fail:
            check(plan.resume_step > reported, "a guest's failure costs step %d", reported)
        may_run = not (self._is_refused or self._is_banned)
        check(may_run or not plan.guests, "guests run, though they were refused")
        check(not plan.guests or not plan.megatron.saves_first, "guests run in a last save")
        for guest in plan.guests:
            (degree,) = {plan.layout.replica(each).degree for each in guest.replicas}
            check(
                degree in rules.guests.degrees
                and len({each // rules.replicas_together for each in guest.replicas}) == 1
                and len(guest.replicas) % rules.context == 0
                and len(guest.replicas) * degree * (guest.stages or shape.stages)
                < rules.replicas_together * shape.tensor * shape.stages
                and guest.microbatches > 0,
                "%s at TP%d cannot run",
                *(guest, degree),
            )

    def computed(self, plan: Plan, step: int, samples: list[int]) -> None:
        """A whole rank has the gradients of these samples."""
        is_right = sorted(samples) == list(range(sum(plan.batch_split)))
        self._clock.check(is_right, "step %d has the samples %s", step, sorted(samples))

    def step_begins(self, plan: Plan, step: int) -> None:
        """Rank 0 begins a step."""
        has_all = sum(self._ready.values()) == len(self._world.devices)
        has_all &= not self._quarantined
        has_all &= all(ban.until < self._clock.now - 2.0 for ban in self._banned_gpus)
        is_due = has_all and bool(plan.guests) and self._announced == plan.generation
        self._steps_with_all = self._steps_with_all + 1 if is_due else 0
        if self._world.only_guests_fail and step < self._shape.steps - 1:
            self._clock.check(self._steps_with_all <= STEPS_TO_GROW, "a guest does not grow back")

    def ended(self, finished: Finish, seen: int) -> None:
        super().ended(finished, seen)
        is_done = finished.outcome == "completed" or not self._world.only_guests_fail
        self._clock.check(is_done, "only guests failed, but %s", finished.reason)

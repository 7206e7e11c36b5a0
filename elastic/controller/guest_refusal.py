"""Whether a job on Megatron's own loop has turned out to be unable to run guests, and why.

Pure. A refusal holds until the job is started again, perhaps with other flags. Each later plan
carries its reason. Until there is one, a new leader finds it in the workers' statuses or in the
journal.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from everstep.elastic.controller.events import Effect
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.recovery import GuestsRefusedEntry
from everstep.elastic.protocol.messages import GuestsRefused, WorkerStatus
from everstep.elastic.protocol.plan import Plan


class GuestRefusal:
    """`reason` is why damaged replicas are dropped, as a clause; empty: they may run as guests. It
    begins as what the job's flags say."""

    def __init__(self, reason: str) -> None:
        self.reason = self._of_flags = reason

    def follow_flags(self, reason: str) -> None:
        """An update has changed what the flags say. What the ranks have found out still holds."""
        if self.reason == self._of_flags:
            self.reason = reason
        self._of_flags = reason

    def record(self, refused: GuestsRefused) -> list[Effect]:
        """A rank has refused guests."""
        return self.refuse(refused.generation, refused.reason, str(refused.member))

    def refuse(self, generation: int, reason: str, member: str | None = None) -> list[Effect]:
        """Run no more guests. The first reason stays, and the journal gets it once."""
        if self.reason:
            return []
        self.reason = reason
        return [GuestsRefusedEntry(generation=generation, member=member, reason=reason)]

    def recall(
        self,
        plans: Mapping[int, Plan],
        statuses: Collection[WorkerStatus],
        journaled: Journaled,
    ) -> list[Effect]:
        """Learn what an earlier leader knew; returns the entry that it may have failed to write."""
        newest = plans[max(plans)]
        planned = newest.snapshots.why_no_guests if newest.snapshots else ""
        for entry in journaled.of(GuestsRefusedEntry):
            if entry.generation in plans or entry.reason == planned:
                self.reason = self.reason or entry.reason
        result = self.refuse(newest.generation, planned) if planned else []
        for status in statuses:
            if status.guests_refused is not None:
                result += self.record(status.guests_refused)
        return result

"""Whether a job on Megatron's own loop has turned out to be unable to run guests, and why.

Pure. A refusal holds until the job is started again, perhaps with other flags. Each later plan
carries its reason. Until there is one, a new leader finds it in the workers' statuses or in the
journal.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from everstep.elastic.controller.events import Effect, JournalEntry
from everstep.elastic.controller.journal_entries import EntryId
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
        fields = {"generation": generation, "member": member, "reason": reason}
        return [JournalEntry("guests_refused", fields)]

    def recall(
        self,
        plans: Mapping[int, Plan],
        statuses: Collection[WorkerStatus],
        journaled: Collection[EntryId],
    ) -> list[Effect]:
        """Learn what an earlier leader knew; returns the entry that it may have failed to write."""
        entries = [fields for event, *fields in journaled if event == "guests_refused"]
        newest = plans[max(plans)]
        planned = newest.snapshots.why_no_guests if newest.snapshots else ""
        for generation, reason in entries:
            if generation in plans or reason == planned:
                self.reason = self.reason or reason
        result = self.refuse(newest.generation, planned) if planned else []
        for status in statuses:
            if status.guests_refused is not None:
                result += self.record(status.guests_refused)
        return result

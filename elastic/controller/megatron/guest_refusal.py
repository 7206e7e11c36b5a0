"""Tracks why reduced TP is disabled for a job on Megatron's loop. This module is pure.

Once disabled, reduced TP stays off until the job is started again, perhaps with other flags. The
reason is stored in every later plan. If the leader changes before there is such a plan, the new
leader finds the reason in the workers' statuses or in the journal.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from everstep.elastic.controller.events import Effect
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.recovery import GuestsRefusedEntry
from everstep.elastic.protocol.messages import GuestsRefused, WorkerStatus
from everstep.elastic.protocol.plan import Plan


class GuestRefusal:
    """The reason why a replica that loses a GPU cannot continue at a reduced TP degree.

    `reason` initially comes from the job's Megatron flags. If it is empty, reduced TP is allowed,
    and otherwise such replicas are dropped.
    """

    def __init__(self, reason: str) -> None:
        self.reason = self._of_flags = reason

    def follow_flags(self, reason: str) -> None:
        """Record why the job's current Megatron flags rule out reduced TP, or "" if they allow it.

        If reduced TP was disabled at run time for another reason, that reason is kept.
        """
        if self.reason == self._of_flags:
            self.reason = reason
        self._of_flags = reason

    def record(self, refused: GuestsRefused) -> list[Effect]:
        """Record a rank's report that the job cannot run reduced-TP guest replicas."""
        return self.refuse(refused.generation, refused.reason, str(refused.member))

    def refuse(self, generation: int, reason: str, member: str | None = None) -> list[Effect]:
        """Forbid replicas that lost a GPU to continue at a reduced TP degree.

        If reduced TP is already disabled, the earlier reason is kept and nothing is logged.
        """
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
        """Restore the previous leader's reason for disabling reduced-TP guest replicas.

        Returns the journal entry that the previous leader may not have written.
        """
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

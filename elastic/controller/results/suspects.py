"""Keeps the GPUs out of a job that the test on other GPUs has blamed. This module is pure.

A NaN has then repeated on them, and was gone without them. Their ban lasts for
rerun.transient_window_seconds, and the journal carries it into the run's next allocations.

If the job could spare only a part of the suspects, that part is banned on trial. The others may
have been right by chance, so the next test that blames any GPU lifts such a ban.
"""

from __future__ import annotations

from collections.abc import Set
from typing import Final

from msgspec import UNSET

from everstep.elastic.controller.base.events import Effect
from everstep.elastic.controller.state.job import Job
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.protocol.anomalies import Diagnosis, Remedy
from everstep.elastic.protocol.bans import Ban, Source, Subject
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.training import GpusBlamedEntry
from everstep.elastic.protocol.messages import Anomaly
from everstep.elastic.protocol.plan import Plan
from everstep.health.events import DeviceId

EVIDENCE: Final = "a wrong result that repeated, and was gone on other GPUs"
FIND_IT: Final = "find the faulty GPU with `everstep health check`, and add spares meanwhile"
ON_TRIAL: Final = "other suspects still train, so if the errors stop, have these GPUs checked"


class Suspects:
    """The GPUs of `job` without which a wrong result was gone."""

    def __init__(
        self,
        job: Job,
    ) -> None:
        self._job = job
        self._seconds = job.anomalies.settings.transient_window_seconds
        self._earlier: list[GpusBlamedEntry] = []

    @property
    def trials(self) -> list[Ban]:
        """The bans of GPUs that are only a part of the suspects."""
        return [ban for ban in self._job.bans.active if ban.is_on_trial]

    def record(self, anomaly: Anomaly) -> list[Effect]:
        """Ban the suspects of `anomaly`, if it ends a test on other GPUs with their blame."""
        plan = self._job.plans.get(anomaly.generation)
        rerun = plan.pending_rerun if plan else None
        if anomaly.diagnosis is not Diagnosis.PERSISTENT or not (rerun and rerun.has_moved):
            return []
        # A GPU that has taken part can only be blamed for a proof, which has its own rules.
        blamed = sorted(rerun.sitting_out & {member.device for member in anomaly.suspects})
        if not blamed:
            return []
        names = self._job.members.physical_names()
        entry = GpusBlamedEntry(
            anomaly=anomaly.id,
            seen_at=anomaly.at,
            gpus=tuple(names[device] for device in blamed),
            is_on_trial=bool(rerun.untested),
        )
        for ban in self.trials:
            self._job.bans.lift(ban)
        # A fence lasts longer than a ban would.
        if anomaly.remedy is not Remedy.FENCE:
            self._ban(entry, anomaly.generation)
        return [entry]

    def recall(self, journaled: Journaled) -> None:
        """Take over what the run's earlier allocations have found."""
        self._earlier = journaled.of(GpusBlamedEntry)

    def ban_again(self, now: float) -> None:
        """Before the job's first plan, ban the GPUs that earlier allocations have blamed."""
        for entry in self._earlier:
            is_lifted = entry.is_on_trial and entry is not self._earlier[-1]
            if not is_lifted and now < entry.seen_at + self._seconds:
                self._ban(entry, max(1, self._job.generation))

    def _ban(self, entry: GpusBlamedEntry, generation: int) -> None:
        names = self._job.members.physical_names()
        if devices := sorted(device for device, name in names.items() if name in entry.gpus):
            ban = Ban(
                subject=Subject.GPUS,
                source=Source.WRONG_RESULTS,
                reason=EVIDENCE,
                remedy=ON_TRIAL if entry.is_on_trial else FIND_IT,
                devices=tuple(map(str, devices)),
                until=entry.seen_at + self._seconds,
                generation=generation,
                is_on_trial=entry.is_on_trial or UNSET,
            )
            self._job.bans.add(ban)


def groups_of(
    plan: Plan, shape: JobShape, among: Set[DeviceId] | None = None
) -> list[list[DeviceId]]:
    """Return the GPUs of each group of replicas that exchange activations, or those `among`."""
    full = plan.full_tp_replicas
    size = shape.megatron.replicas_together
    groups = [full[first : first + size] for first in range(0, len(full), size)]
    found = []
    for replicas in groups + [guest.replicas for guest in plan.guests]:
        devices = (member.device for replica in replicas for _, member in plan.rows[replica])
        found.append([device for device in devices if among is None or device in among])
    return [devices for devices in found if devices]

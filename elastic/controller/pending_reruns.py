"""What the next plan must do after a numerical fault: rerun a step on other GPUs, or roll back.

This module is pure. `elastic.controller.anomalies` records what the workers found.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from everstep.elastic.checkpoint.manifest import CheckpointId, PendingRerunRecord
from everstep.elastic.controller.events import Effect
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.protocol.anomalies import AnomalyKind
from everstep.elastic.protocol.data_order import data_step, merged
from everstep.elastic.protocol.journal.training import RollbackEntry
from everstep.elastic.protocol.messages import Anomaly
from everstep.elastic.protocol.plan import PendingRerun, Plan, PlanT
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.ranges import Range


class PendingReruns:
    """The rerun or rollback that a job still has to perform after a numerical fault.

    `open` is the step to rerun, if any. `rollback` has the checkpoint to roll back to and the
    reason. `left_out` has the global batches that training skips. `plan` is the latest plan.
    """

    def __init__(self, shape: JobShape, plan: Plan | None) -> None:
        self.open = _resumed_rerun(shape.pending_rerun) if plan is None else None
        self.rollback: tuple[CheckpointId, str] | None = None
        self.left_out = plan.left_out if plan else shape.left_out

    @property
    def devices(self) -> frozenset[DeviceId]:
        """The GPUs without which the next plan must rerun a step."""
        return self.open.sitting_out if self.open is not None else frozenset()

    def order(self, rerun: PendingRerun | None) -> None:
        """Have the next plan rerun this step, or none."""
        self.open = rerun

    def leave_out(self, batches: Iterable[Range]) -> None:
        """Have training skip these global batches too."""
        self.left_out = merged((*self.left_out, *batches))

    def roll_back(
        self, checkpoint: CheckpointId, anomaly: Anomaly, cause: str, steps: tuple[int, int]
    ) -> list[Effect]:
        """Make the job roll back to `checkpoint` in its next recovery, and skip the suspect data.

        `steps` has the indices of the first and the last global batch to skip, counted as if there
        were no batch size ramp. No data is skipped if the cause of the rollback is corrupt weights.
        """
        self.rollback = checkpoint, cause
        if anomaly.kind is AnomalyKind.WEIGHTS:
            return []
        first, last = (data_step(step, self.left_out) for step in steps)
        self.rollback = checkpoint, f"{cause}, and data steps {first} to {last} are skipped"
        self.left_out = merged((*self.left_out, Range(first, last + 1)))
        return [
            RollbackEntry(
                generation=anomaly.generation,
                step=anomaly.step,
                data=(first, last),
                resume_step=checkpoint.step + 1,
            )
        ]

    def annotate_plan(self, plan: PlanT, workers: Mapping[DeviceId, Member]) -> PlanT:
        """Add to `plan` the instruction to rerun a step with a suspect result, if there is one.

        The instruction lists the workers on the suspected GPUs, and says whether the returned plan
        avoids those GPUs. This call clears the pending rerun and any pending rollback.
        """
        if self.open is not None:
            devices = {member.device for member in self.open.suspects}
            pending_rerun = dataclasses.replace(
                self.open,
                suspects=tuple(workers[device] for device in sorted(devices) if device in workers),
                has_moved=bool(devices)
                and devices.isdisjoint(member.device for _, member in plan.placement),
            )
            plan = replace(plan, pending_rerun=pending_rerun)
        self.rollback = self.open = None
        return plan


def _resumed_rerun(record: PendingRerunRecord | None) -> PendingRerun | None:
    """Return the rerun of a suspicious step that was pending when the job last ended, if any."""
    if record is None:
        return None
    suspects = tuple(Member(device, 0) for device in record.devices)
    kind = AnomalyKind(record.kind)
    return PendingRerun(record.step, kind, suspects, has_moved=False, has_resumed=True)

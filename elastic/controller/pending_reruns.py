"""What the next plan must do after a numerical fault: rerun a step on other GPUs, or roll back.

This module is pure. `elastic.controller.anomalies` records what the workers found.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from msgspec.structs import replace

from everstep.elastic.checkpoint.manifest import CheckpointId, PendingRerunRecord
from everstep.elastic.controller.events import Effect
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.protocol.anomalies import AnomalyKind
from everstep.elastic.protocol.data_order import data_step, merged
from everstep.elastic.protocol.journal.training import RollbackEntry
from everstep.elastic.protocol.messages import Anomaly
from everstep.elastic.protocol.plan import PendingRerun, Plan
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.ranges import Range


class PendingReruns:
    """The rerun or rollback that the next plan must carry out. `plan` is the latest plan.

    `open` is the pending rerun, `rollback` has the checkpoint to roll back to and the reason, and
    `left_out` has the global batches (data steps) that training skips.
    """

    def __init__(self, shape: JobShape, plan: Plan | None) -> None:
        self.open = _resumed_rerun(shape.pending_rerun) if plan is None else None
        self.rollback: tuple[CheckpointId, str] | None = None
        self.left_out = plan.left_out if plan else shape.left_out

    @property
    def devices(self) -> frozenset[DeviceId]:
        """The GPUs suspected of wrong results, whose step must be rerun on other GPUs."""
        suspects = self.open.suspects if self.open is not None else ()
        return frozenset(member.device for member in suspects)

    def roll_back(
        self, checkpoint: CheckpointId, anomaly: Anomaly, cause: str, steps: tuple[int, int]
    ) -> list[Effect]:
        """Make the next plan roll back to `checkpoint`.

        Unless the weights were corrupt, the data from the first to the last of `steps` is skipped.
        `steps` counts in units of the full global batch.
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

    def hand_to(self, plan: Plan, workers: Mapping[DeviceId, Member]) -> Plan:
        """Add the pending rerun of a step to `plan`, and clear the pending rerun and rollback.

        The plan records the current workers on the suspected GPUs, and whether it avoids those
        GPUs.
        """
        if self.open is not None:
            devices = self.devices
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
    """Return the rerun of a suspect step that the previous run left to this run's first plan."""
    if record is None:
        return None
    suspects = tuple(Member(device, 0) for device in record.devices)
    kind = AnomalyKind(record.kind)
    return PendingRerun(record.step, kind, suspects, has_moved=False, has_resumed=True)

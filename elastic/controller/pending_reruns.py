"""What wrong numbers ask of the next plan: other devices for a step, or an older state.

Pure. `elastic.controller.anomalies` records what the workers found; this is what is left to do.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from msgspec.structs import replace

from everstep.elastic.checkpoint.manifest import (
    CheckpointId,
    PendingRerunRecord,
)
from everstep.elastic.controller.events import Effect
from everstep.elastic.planning.job_shape import JobShape
from everstep.elastic.protocol.anomalies import AnomalyKind
from everstep.elastic.protocol.data_order import data_step, merged
from everstep.elastic.protocol.journal.training import RollbackEntry
from everstep.elastic.protocol.messages import (
    Anomaly,
)
from everstep.elastic.protocol.plan import PendingRerun, Plan
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.ranges import Range


class PendingReruns:
    """The doubt that is `open`, where the next plan goes back to and why (`rollback`), and the data
    that no step takes (`left_out`). `plan` is the newest one."""

    def __init__(self, shape: JobShape, plan: Plan | None) -> None:
        self.open = _taken_up(shape.unsettled) if plan is None else None
        self.rollback: tuple[CheckpointId, str] | None = None
        self.left_out = plan.left_out if plan else shape.left_out

    @property
    def devices(self) -> frozenset[DeviceId]:
        """Devices whose places others are to have, to find out whether they compute wrongly."""
        suspects = self.open.suspects if self.open is not None else ()
        return frozenset(member.device for member in suspects)

    def roll_back(
        self, checkpoint: CheckpointId, anomaly: Anomaly, cause: str, steps: tuple[int, int]
    ) -> list[Effect]:
        """Have the next plan go back to `checkpoint`. If data did harm, those from the first to the
        last of these `steps` of full batches are left out."""
        self.rollback = checkpoint, cause
        if anomaly.kind is AnomalyKind.WEIGHTS:
            return []
        first, last = (data_step(each, self.left_out) for each in steps)
        self.rollback = checkpoint, f"{cause}, and data steps {first} to {last} are left out"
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
        """The `plan` with the open doubt: who is now on the devices of its suspects, and whether
        the plan uses them. Nothing is asked of the plan after it."""
        if self.open is not None:
            devices = self.devices
            pending_rerun = dataclasses.replace(
                self.open,
                suspects=tuple(workers[each] for each in sorted(devices) if each in workers),
                has_moved=bool(devices)
                and devices.isdisjoint(member.device for _, member in plan.placement),
            )
            plan = replace(plan, pending_rerun=pending_rerun)
        self.rollback = self.open = None
        return plan


def _taken_up(unsettled: PendingRerunRecord | None) -> PendingRerun | None:
    """What the job was ended for, as its first plan has it."""
    if unsettled is None:
        return None
    suspects = tuple(Member(device, 0) for device in unsettled.devices)
    kind = AnomalyKind(unsettled.kind)
    return PendingRerun(unsettled.step, kind, suspects, has_moved=False, has_resumed=True)

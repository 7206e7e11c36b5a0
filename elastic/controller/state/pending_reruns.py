"""What the next plan must do after a wrong result: rerun a step, or skip it. This module is pure.

`elastic.controller.state.anomalies` records what the workers found.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.protocol.plan import PendingRerun, Plan
from everstep.elastic.protocol.topology import Member
from everstep.health.events import DeviceId
from everstep.ntp.layout.ranges import Range, merged


class PendingReruns:
    """The step that a job still has to rerun, and the steps that it skips.

    `open` is the step to rerun, if any. `left_out` has the global batches that training skips.
    `plan` is the latest plan.
    """

    def __init__(self, shape: JobShape, plan: Plan | None) -> None:
        self.open: PendingRerun | None = None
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

    def annotate_plan(self, plan: Plan, workers: Mapping[DeviceId, Member]) -> Plan:
        """Add to `plan` the instruction to rerun a step with a suspect result, if there is one.

        The instruction lists the workers on the suspected GPUs, and says whether the returned plan
        avoids those GPUs. This call clears the pending rerun.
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
        self.open = None
        return plan

"""The failures that a job has seen. This module is pure."""

from __future__ import annotations

from everstep.elastic.controller.base.journal_entries import describe_first
from everstep.elastic.protocol.messages import (
    ComponentFault,
    DeviceNotice,
    Failed,
    FaultFired,
    ForkServerLost,
)
from everstep.elastic.protocol.topology import Member
from everstep.health.events import FailureEvent

Incident = Failed | FaultFired | ForkServerLost | DeviceNotice
"""An agent's report of a failure or a related event, which counts once however often it arrives."""


class Failures:
    """The reported failures of a job, and the injected faults that may have caused them."""

    def __init__(self) -> None:
        self._incidents: set[Incident] = set()
        # By node and the life number of the agent into which the fault was injected.
        self._agent_faults: dict[tuple[int, int | None], ComponentFault] = {}
        # The first failure since the job last ran.
        self._first_failure: FailureEvent | None = None

    def record_incident(self, incident: Incident) -> bool:
        """Record an agent's failure report, and return whether it is new.

        An agent repeats a report if the store does not confirm it.
        """
        is_new = incident not in self._incidents
        self._incidents.add(incident)
        return is_new

    def record_component_fault(self, fault: ComponentFault) -> None:
        """Record a fault injected into a runtime process, which may explain a lost agent."""
        if fault.node is not None:
            self._agent_faults[fault.node, fault.life] = fault

    def agent_fault(self, member: Member) -> ComponentFault | None:
        """Return the fault that was injected into this worker's agent, if any."""
        return self._agent_faults.get((member.device.node, member.life))

    def record_interruption(self, failure: FailureEvent) -> None:
        """Record a failure that interrupts training. Only the first of a recovery is kept."""
        if self._first_failure is None:
            self._first_failure = failure

    def with_first_failure(self, reason: str) -> str:
        """Append to `reason` a description of the first failure that interrupted training."""
        first = self._first_failure
        return reason if first is None else f"{reason}; {describe_first(first)}"

    def forget_first(self) -> None:
        """Forget which failure first interrupted training, because the job has recovered."""
        self._first_failure = None

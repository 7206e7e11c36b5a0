"""The failures that a job has seen, and their journal entries. This module is pure."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from everstep.elastic.controller.attempts import Attempts
from everstep.elastic.controller.events import Effect
from everstep.elastic.controller.journal_entries import describe_first, failure_entry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.messages import (
    ComponentFault,
    DeviceNotice,
    Failed,
    FaultFired,
    ForkServerLost,
)
from everstep.elastic.protocol.topology import Member
from everstep.health.classify import NodeGone, classify
from everstep.health.events import FailureEvent

if TYPE_CHECKING:
    from everstep.elastic.controller.generations import Job

Incident = Failed | FaultFired | ForkServerLost | DeviceNotice
"""An agent's report of a failure or a related event, which counts once however often it arrives."""


class Failures:
    """The reported failures of `job`, and the injected faults that may have caused them."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self.attempts = Attempts(job)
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

    def record_losses(self, lost: Collection[Member], evidence: str, now: float) -> list[Effect]:
        """Record the failure of workers that were lost together with their node's agent.

        The agent normally reports a worker's failure, so nobody reports these.
        """
        job = self._job
        effects: list[Effect] = []
        for member in sorted(lost):
            job.members.remove(member)
            job.quiescence.record_lost(member)
            gone = NodeGone(member.device, member.incarnation, evidence)
            failure = classify(gone, device_healthy=False, now=now)
            fault = self._agent_faults.get((member.device.node, member.life))
            cause = (fault.fault, fault.at, None, fault.step) if fault else (None, None, None, None)
            effects.append(self.failure_entry(Failed(failure, *cause)))
            effects += job.quarantine.record_failure(failure, now)
            if job.members.is_ready(member.device):
                # The node's next agent already has a new worker on this GPU.
                job.quarantine.record_return(member.device, now)
        return effects

    def failure_entry(self, failed: Failed | DeviceNotice) -> JournalEntry:
        """Record a new failure of a worker or a GPU, and return its journal entry."""
        job = self._job
        placed = failed.member in job.involved() or not job.plans
        if isinstance(failed, DeviceNotice):
            placed = False
        elif placed:
            self.attempts.record_failure(failed)
        if placed and self._first_failure is None:
            self._first_failure = failed.failure
        return failure_entry(
            failed,
            phase=job.phases.at_event,
            step_in_flight=job.step_in_flight(),
            placed=placed,
            generation=max(job.plans, default=0),
        )

    def with_first_failure(self, reason: str) -> str:
        """Append to `reason` a description of the first failure that interrupted training."""
        first = self._first_failure
        return reason if first is None else f"{reason}; {describe_first(first)}"

    def forget_first(self) -> None:
        """Forget which failure first interrupted training, because the job has recovered."""
        self._first_failure = None

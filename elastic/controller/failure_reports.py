"""Records a failed worker, a lost node or a lost connection in a job. This module is pure."""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from everstep.elastic.controller.base.events import Effect
from everstep.elastic.controller.base.journal_entries import failure_entry
from everstep.elastic.controller.base.phases import Phase
from everstep.elastic.controller.job_kinds import AnyJob
from everstep.elastic.protocol.journal.failures import FailureEntry
from everstep.elastic.protocol.messages import ConnectionLost, DeviceNotice, Failed
from everstep.elastic.protocol.topology import Member
from everstep.health.classify import NodeGone, classify


def record_failure(job: AnyJob, failed: Failed | DeviceNotice) -> FailureEntry:
    """Record a new failure of a worker or a GPU, and return its journal entry."""
    step = job.step_in_flight()
    placed = False
    if isinstance(failed, Failed) and (failed.member in job.placed or not job.plans):
        placed = True
        job.errors.record_failure(failed)
        job.failures.record_interruption(failed.failure)
    entry = failure_entry(
        failed,
        phase=job.phases.at_event,
        step_in_flight=step,
        placed=placed,
        generation=job.planned,
    )
    job.record_failure(failed, entry)
    return entry


def record_losses(
    job: AnyJob,
    lost: Collection[Member],
    evidence: str,
    now: float,
    *,
    is_host_silent: bool = False,
) -> list[Effect]:
    """Record the failure of workers that were lost together with their node's agent."""
    effects: list[Effect] = []
    failures = []
    for member in sorted(lost):
        job.members.remove(member)
        job.quiescence.record_lost(member)
        gone = NodeGone(member.device, member.incarnation, evidence)
        failure = classify(gone, device_healthy=False, now=now)
        fault = job.failures.agent_fault(member)
        cause = (fault.fault, fault.at, None, fault.step) if fault else (None, None, None, None)
        entry = record_failure(job, Failed(failure, *cause))
        effects.append(replace(entry, is_host_silent=True) if is_host_silent else entry)
        failures.append(failure)
    effects += job.quarantine.record_failures(failures, now)
    for device in filter(job.members.is_ready, (member.device for member in lost)):
        # The node's next agent already has a new worker on this GPU.
        job.quarantine.record_return(device, now)
    return effects


def record_lost_connection(job: AnyJob, lost: ConnectionLost, now: float) -> None:
    """Record that a worker of the latest plan lost its connection to another worker."""
    cause = f"{lost.member} lost a connection that no failure explains"
    if slow := job.slow_user_code.reason:
        cause = f"{lost.member} timed out in a collective, because {slow}"
    elif lost.detail and job.phases.at_event is Phase.REBUILDING:
        cause += (
            f" while creating process groups ({lost.detail[-200:]}; each agent's --host must be "
            "an address at which all other nodes reach it, on any port)"
        )
    job.adoption.suspect(cause, now + job.limits.corroboration_seconds)
    job.errors.record_lost_connection(lost, now)

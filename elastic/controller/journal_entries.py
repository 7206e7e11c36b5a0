"""Builders of the larger journal entries: failures, injected faults, orders to stop, and plans.

This module is pure. The entries are defined in `elastic.protocol.journal`.
"""

from __future__ import annotations

from msgspec import UNSET

from everstep.elastic.controller.phases import Phase
from everstep.elastic.planning.situation import Answers
from everstep.elastic.protocol.journal.checkpoints import CheckpointUnreadableEntry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import (
    FailureEntry,
    FaultInjectedEntry,
    FaultRefusedEntry,
    ForkServerLostEntry,
    HangEntry,
    ProbeEntry,
    WorkerStack,
)
from everstep.elastic.protocol.journal.job import ProfileEntry
from everstep.elastic.protocol.journal.recovery import (
    AlternativeAction,
    PhaseDoneEntry,
    PlanEntry,
    PlannedGuest,
    QuiesceEntry,
    RestoredEntry,
)
from everstep.elastic.protocol.journal.requests import DrainedEntry
from everstep.elastic.protocol.messages import (
    CheckpointRefused,
    ComponentFault,
    DeviceNotice,
    Failed,
    FaultFired,
    ForkServerLost,
    NodeProgress,
    ProbeChanged,
    Quiesce,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.profiles import ProfileProgress
from everstep.elastic.protocol.topology import Member, changed_coordinates
from everstep.health.events import FailureEvent, FaultKind
from everstep.health.hangs import Hang


def failure_entry(
    event: Failed | DeviceNotice,
    *,
    phase: Phase,
    step_in_flight: int,
    placed: bool,
    generation: int,
) -> FailureEntry:
    """Return the journal entry for a failure that was reported in `phase`.

    `generation` is the number of the latest plan, or 0.
    """
    failure = event.failure
    worker_step = event.worker_step if isinstance(event, Failed) and placed else None
    return FailureEntry(
        id=failure.id,
        kind=failure.kind,
        severity=failure.severity,
        scope=failure.scope,
        device=failure.subject,
        member=str(event.member) if failure.incarnation else None,
        evidence=failure.evidence,
        signals=failure.signals,
        same_as=failure.same_as,
        detected_at=failure.at,
        fault=event.fault,
        fault_at=event.fault_at,
        fault_phase=event.fault_phase,
        phase=phase,
        at_step=step_in_flight if event.fault_step is None else event.fault_step,
        placed=placed,
        generation=generation,
        log=failure.log or UNSET,
        first_gpu=str(failure.first_gpu) if failure.first_gpu else UNSET,
        worker_step=worker_step or UNSET,
    )


def hang_entry(hang: Hang, step: int) -> JournalEntry:
    """Return the journal entry for a hang, with stacks of the culprits and some other workers."""
    workers = {
        str(worker.device): WorkerStack(stack=worker.stack)
        for worker in (*hang.named, *hang.others)
    }
    steps = (worker.step for worker in (*hang.named, *hang.others) if worker.step is not None)
    step = next(steps, step)
    devices = [str(worker.device) for worker in hang.named]
    return HangEntry(
        cause=hang.cause, devices=devices, step=step, reason=str(hang), workers=workers
    )


def probe_entry(change: ProbeChanged) -> JournalEntry:
    """Return the journal entry saying that a hardware probe works, fails, or has no data."""
    return ProbeEntry(
        node=change.node, probe=change.probe, state=change.state, reason=change.reason
    )


def describe_first(failure: FailureEvent) -> str:
    """Describe the job's first failure, for the message that explains why the job halted.

    That failure may have caused all later ones.
    """
    member = Member(failure.device, failure.incarnation)
    lost_with_node = failure.kind is FaultKind.NODE_LOST
    log = (
        f"the log of node{member.device.node}'s agent"
        if lost_with_node
        else f"logs/{member.log_name}"
    )
    return f"the first failure was on {member.device}: {failure.evidence} (see {log})"


def fault_entry(fired: FaultFired) -> JournalEntry:
    """Return the journal entry for an injected fault that fired in a worker."""
    return FaultInjectedEntry(
        fault=fired.fault,
        member=str(fired.member),
        step=fired.step,
        phase=fired.phase,
        fired_at=fired.at,
    )


def component_fault_entry(fault: ComponentFault) -> JournalEntry:
    """Return the journal entry for an injected fault that fired in a component of the runtime."""
    return FaultInjectedEntry(
        fault=fault.fault, component=fault.component, step=fault.step, fired_at=fault.at
    )


def fault_refused_entry(fault: ComponentFault) -> JournalEntry:
    """Return the journal entry saying that an unknown injected fault was rejected.

    A fault is unknown if it was not among the job's faults at startup.
    """
    return FaultRefusedEntry(fault=fault.fault, component=fault.component)


def fork_server_entry(lost: ForkServerLost) -> JournalEntry:
    """Return the journal entry saying that a node lost its fork server.

    The node cannot start workers for a while. Running workers continue.
    """
    return ForkServerLostEntry(node=lost.node, life=lost.life, number=lost.number, reason=lost.how)


def profile_entry(note: ProfileProgress) -> JournalEntry:
    """Return the journal entry for a rank's progress in recording a profiler trace."""
    return ProfileEntry(
        id=note.id,
        generation=note.generation,
        member=str(note.member),
        rank=note.rank,
        state=note.state,
        first_step=note.first_step,
        steps=note.steps,
        host=note.host or UNSET,
        path=note.path or UNSET,
        problem=note.problem or UNSET,
    )


def fault_entries(event: object) -> list[JournalEntry]:
    """Return the journal entries for the diagnostic reports in `event`.

    These reports cover injected faults, crashed fork servers and profiler traces.
    """
    match event:
        case ComponentFault():
            return [component_fault_entry(event)]
        case NodeProgress():
            fired = [fault_entry(note) for note in event.reports if isinstance(note, FaultFired)]
            lost = [note for note in event.reports if isinstance(note, ForkServerLost)]
            profiles = [note for note in event.reports if isinstance(note, ProfileProgress)]
            return [*fired, *map(fork_server_entry, lost), *map(profile_entry, profiles)]
        case _:
            return []


def quiesce_entry(quiesce: Quiesce, awaited: int) -> JournalEntry:
    """Return the journal entry saying that the workers were told to stop for a reconfiguration.

    `awaited` is the number of workers that must stop.
    """
    return QuiesceEntry(
        generation=quiesce.generation,
        urgent=quiesce.urgent,
        lost=[str(member) for member in quiesce.lost],
        awaited=awaited,
        reason=quiesce.reason,
    )


def drained_entry(node: int, life: int) -> JournalEntry:
    """Return the journal entry saying that a drained node's agent may exit."""
    return DrainedEntry(node=node, life=life)


def with_quiesce_entry(entry: PlanEntry, answers: Answers) -> list[JournalEntry]:
    """Return a plan's `entry`, after one that says when all workers had stopped, if they had to."""
    if not answers.last_at:
        return [entry]
    return [
        PhaseDoneEntry(generation=entry.generation, phase="quiesce", done_at=answers.last_at),
        entry,
    ]


def plan_entry(plan: Plan, before: Plan | None, lost_steps: int) -> PlanEntry:
    """Return the journal entry for a plan that keeps no gradients and moves no shards."""
    return PlanEntry(
        generation=plan.generation,
        action=plan.action,
        reason=plan.reason,
        resume_step=plan.resume_step,
        applies_vote=False,
        redone=plan.redone,
        kept_samples=0,
        redone_samples=sum(plan.batch_split) if plan.redone else 0,
        lost_steps=lost_steps,
        degrees=plan.degrees(),
        batch_split=plan.batch_split,
        first_sample=None,
        kept_replicas=(),
        moves=0,
        moved_elements=0,
        slots=_changed_slots(plan, before),
        throughput=round(plan.throughput, 4),
        alternatives=[
            AlternativeAction(
                action=option.action.value,
                throughput=round(option.throughput, 4),
                why_not=option.why_not,
            )
            for option in plan.alternatives
        ],
        digest=plan.digest,
        full_replicas=plan.full_replicas or UNSET,
    )


def guests_of(plan: Plan) -> list[PlannedGuest]:
    """Describe each reduced-TP replica by its replica numbers, TP degree and local batch size."""
    samples = dict(zip(plan.rows, plan.batch_split, strict=True)) if plan.guests else {}
    return [
        PlannedGuest(
            replicas=list(guest.replicas),
            degree=plan.layout.replica(guest.replicas[0]).degree,
            samples=sum(samples[replica] for replica in guest.replicas),
            batch=sum(plan.batch_split),
            stages=guest.stages or UNSET,
        )
        for guest in plan.guests
    ]


def restored_entry(plan: Plan) -> RestoredEntry:
    """Return the journal entry saying that all workers resumed from a checkpoint or the start."""
    checkpoint = plan.checkpoint
    name = checkpoint.folder if checkpoint is not None else None
    tier: str = plan.tier if checkpoint is not None else "initial"
    return RestoredEntry(
        generation=plan.generation, step=plan.resume_step, checkpoint=name, tier=tier
    )


def _changed_slots(plan: Plan, before: Plan | None) -> dict[str, str | None]:
    old, new = changed_coordinates(before.rows if before else {}, plan.rows)
    vacant = {str(place): None for place in old if place not in new}
    return vacant | {str(place): str(member) for place, member in new.items()}


def unreadable_entry(refused: CheckpointRefused, seconds: float) -> JournalEntry:
    """Return the journal entry for a checkpoint that the job tries to read for `seconds` more."""
    return CheckpointUnreadableEntry(
        step=refused.checkpoint.step,
        generation=refused.generation,
        member=str(refused.member),
        reason=refused.reason,
        seconds=round(seconds, 3),
    )


def describe_refusal(refused: CheckpointRefused) -> str:
    """Return why the workers must stop after one of them could not load a checkpoint."""
    if refused.is_damaged:
        return "the checkpoint is damaged, and cannot be loaded"
    return "the checkpoint could not be read"

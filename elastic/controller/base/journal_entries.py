"""Builders of the larger journal entries: failures, injected faults, orders to stop, and plans.

This module is pure. The entries are defined in `elastic.protocol.journal`.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import UNSET
from msgspec.structs import replace

from everstep.elastic.checkpoint.ids import Tier
from everstep.elastic.controller.base.phases import Phase
from everstep.elastic.planning.costs.memory import allocations
from everstep.elastic.planning.shape.job_shape import JobShape
from everstep.elastic.protocol.journal.checkpoints import CheckpointUnreadableEntry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import (
    FailureEntry,
    FaultInjectedEntry,
    ForkServerLostEntry,
    HangEntry,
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
from everstep.elastic.protocol.messages import (
    CheckpointRefused,
    ComponentFault,
    DeviceNotice,
    Failed,
    FaultFired,
    ForkServerLost,
    NodeProgress,
    Quiesce,
    Quiesced,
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


def with_quiesce_entry(entry: PlanEntry, answers: Iterable[Quiesced]) -> list[JournalEntry]:
    """Return a plan's `entry`, after one that says when all workers had stopped, if they had to."""
    last_at = max((answer.at for answer in answers), default=0.0)
    if not last_at:
        return [entry]
    return [
        PhaseDoneEntry(generation=entry.generation, phase="quiesce", done_at=last_at),
        entry,
    ]


def bare_plan_entry(plan: Plan, before: Plan | None, lost_steps: int) -> PlanEntry:
    """Return the journal entry for a plan, without what only a job with hooks has."""
    return PlanEntry(
        generation=plan.generation,
        action=plan.action,
        reason=plan.reason,
        resume_step=plan.resume_step,
        redone=plan.redone,
        redone_samples=sum(plan.batch_split) if plan.redone else 0,
        lost_steps=lost_steps,
        degrees=plan.degrees(),
        batch_split=plan.batch_split,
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


def plan_entry(plan: Plan, before: Plan | None, shape: JobShape, lost_steps: int) -> PlanEntry:
    """Return the entry for a plan, with its guests and the state that its ranks load."""
    megatron_part = plan.megatron
    if before is not None:
        lost_steps -= sum(map(before.skips, range(plan.resume_step, plan.resume_step + lost_steps)))
    entry = bare_plan_entry(plan, before, lost_steps)
    if megatron_part.memory is not None:
        allocatable, of_whole, of_guest = allocations(
            shape.with_megatron(memory=megatron_part.memory), plan
        )
        entry = replace(
            entry,
            allocatable_bytes=allocatable,
            expected_peak_bytes=of_whole,
            expected_guest_peak_bytes=of_guest or UNSET,
        )
    of_guests = (guest.recomputed for guest in plan.guests)
    recomputed = max(megatron_part.recomputed, megatron_part.catch_up_recomputed, *of_guests)
    return replace(
        entry,
        state_source=plan.state_source,
        snapshot=megatron_part.restore.step if megatron_part.restore else None,
        snapshot_folder=megatron_part.folder or None,
        snapshot_copies=2 if megatron_part.buddies else 1,
        saves_first=megatron_part.saves_first,
        guests=guests_of(plan),
        why_no_guests=megatron_part.why_no_guests or None,
        deferred_samples=megatron_part.deferred * shape.micro_batch_size,
        caught_up_samples=megatron_part.caught_up * shape.micro_batch_size or UNSET,
        recomputed_layers=recomputed.layers or UNSET,
        recomputes_swiglu=recomputed.swiglu or UNSET,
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
    """Return the entry for a rollback to a snapshot, to a checkpoint or to the start."""
    name: str | None = None
    tier = "initial"
    if (snapshot := plan.megatron.restore) is not None:
        name = snapshot.folder
        tier = Tier.SHARED if plan.megatron.folder else "memory"
    elif plan.checkpoint is not None:
        name = f"iter_{plan.resume_step:07}"
        tier = Tier.SHARED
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

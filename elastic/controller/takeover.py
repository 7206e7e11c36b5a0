"""A job's state in the store, and how a new leader continues from it. This module is pure.

Every decision of a leader is in the store before anyone acts on it, and the agents keep their state
there too. So a new leader needs only one consistent read of the job's keys (`read_snapshot`), no
matter when the previous leader was lost. The keys lack only the measured speeds.

The previous leader may have been lost between a write to the store and its journal entry. So
`take_over` repeats the journal entries for everything in the store, and `Journaled` identifies
those already written.

A standby controller does not keep its own copy of the state up to date. It would see events in a
different order than the leader, so its state could differ in ways that no test covers. All timeouts
start again when the leader changes, except those of drains and of the job's end.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, TypeVar

from msgspec.structs import replace

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.controller.base.events import Effect, ForgetPlan
from everstep.elastic.controller.base.journal_entries import with_quiesce_entry
from everstep.elastic.controller.base.phases import Transition
from everstep.elastic.controller.failure_reports import (
    record_failure,
    record_losses,
    record_lost_connection,
)
from everstep.elastic.controller.job_kinds import AnyJob
from everstep.elastic.controller.state.saves_on_demand import SavesOnDemand
from everstep.elastic.protocol.anomalies import AnomalyKind
from everstep.elastic.protocol.attempts import FailureRecord
from everstep.elastic.protocol.journal.checkpoints import CheckpointEntry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import FailureEntry
from everstep.elastic.protocol.journal.job import TookOverEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.recovery import PlanEntry, QuiesceEntry, TakenBackEntry
from everstep.elastic.protocol.journal.requests import DrainedEntry
from everstep.elastic.protocol.messages import (
    Adopt,
    AgentRecord,
    BurnInVerdict,
    CheckpointRequested,
    ComponentFault,
    ConnectionLost,
    DrainRequested,
    Failed,
    Leave,
    NodeAlive,
    NodeProgress,
    NodeReport,
    PhaseDone,
    Quiesce,
    RecoveryPhase,
    RollbackRequested,
    SaveRequested,
    ScaleRequested,
    ScaleState,
    ScriptRaised,
    Stop,
    StopRequested,
    StoreMessage,
    TimeLimitNear,
    WholePlan,
    WorkerStatus,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.protocol.plan_delta import PlanChange
from everstep.elastic.protocol.plan_history import generation_of, newest_return, rebuilt
from everstep.elastic.protocol.topology import Member
from everstep.elastic.protocol.updates import SettingsChanged, SettingsRequested, UpdateRequested
from everstep.health.liveness import Stalled

Message = TypeVar("Message")


@dataclass(frozen=True, slots=True)
class JobSnapshot:
    """The control state of a job, as read from its keys in the store at one revision."""

    plans: Mapping[int, Plan]
    outdated: tuple[int, ...]
    """The generation numbers of the unneeded plans, which are older than the last `WholePlan`."""
    announced: Quiesce | None
    """The latest order for the workers to stop, if no plan has followed it yet."""
    reports: tuple[NodeReport, ...]
    """The nodes' reports after the latest order for the workers to stop, whether or not a plan has
    followed."""
    answered: frozenset[int]
    """The nodes whose agents showed that they are alive after the latest order for the workers to
    stop."""
    nodes: tuple[AgentRecord, ...]
    """The live agents, except for those that were told that they may exit."""
    dismissed: frozenset[tuple[int, int]]
    """The node and the start count (life) of each agent that may exit."""
    statuses: Mapping[Member, WorkerStatus]
    committed: Mapping[Member, int]
    """The last step that each worker is known to have committed."""
    stalls: Mapping[int, Stalled | None]
    """The report of each node whose workers are all waiting and cannot continue."""
    failures: tuple[Failed, ...]
    """All reported failures, oldest first."""
    component_faults: tuple[ComponentFault, ...]
    """The faults that were injected into everstep's own processes instead of into workers."""
    stop: Stop | None
    stop_requested: StopRequested | None
    drain_requests: tuple[DrainRequested, ...] = ()
    """The latest drain request for each node."""
    save_request: SaveRequested | None = None
    """The latest order to save a checkpoint."""
    scale: ScaleState | None = None
    scale_requested: ScaleRequested | None = None
    update_requests: tuple[UpdateRequested, ...] = ()
    rollback_requests: tuple[RollbackRequested, ...] = ()
    record: FailureRecord = field(default_factory=FailureRecord)
    time_limit: TimeLimitNear | None = None
    burn_in: BurnInVerdict | None = None
    checkpoint_requests: tuple[CheckpointRequested, ...] = ()
    operating: SettingsChanged | None = None
    settings_requests: tuple[SettingsRequested, ...] = ()

    @property
    def generation(self) -> int:
        """The number of the job's latest reconfiguration, even an unfinished one, or 0 if none."""
        planned = max(self.plans, default=0)
        return self.announced.generation if self.announced is not None else planned


EMPTY_SNAPSHOT = JobSnapshot(
    {}, (), None, (), frozenset(), (), frozenset(), {}, {}, {}, (), (), None, None
)
"""The stored state of a job that has not begun."""


def read_snapshot(messages: Iterable[StoreMessage]) -> JobSnapshot:
    """Build a job's control state from the values of its store keys, given in any order.

    Raises ValueError if the plans are inconsistent.
    """
    # Other orders to agents are ignored, because the agents have received them.
    by_kind: defaultdict[type[Any], list[Any]] = defaultdict(list)
    for message in messages:
        by_kind[type(message)].append(message)

    def every(kind: type[Message]) -> list[Message]:
        return by_kind[kind]

    published: list[Adopt | PlanChange] = [*every(Adopt), *every(PlanChange)]
    whole = next(iter(every(WholePlan)), None)
    reports = every(NodeReport)
    progress = every(NodeProgress)
    dismissed = frozenset((leave.node, leave.life) for leave in every(Leave))
    statuses = {status.member: status for node in progress for status in node.statuses}
    plans = rebuilt(whole, published)
    history_since = newest_return(plans)
    newest = max(every(Quiesce), key=lambda quiesce: quiesce.generation, default=None)
    if newest is not None and newest.generation <= max(plans, default=0):
        newest = None
    asked = newest.generation if newest is not None else max(plans, default=0)
    oldest = whole.plan.generation if whole is not None else 0
    return JobSnapshot(
        plans={number: plan for number, plan in plans.items() if number >= oldest},
        outdated=tuple(sorted(n for n in map(generation_of, published) if n < oldest)),
        announced=newest,
        reports=tuple(report for report in reports if report.generation == asked),
        answered=frozenset(a.node for a in every(NodeAlive) if a.generation == asked),
        nodes=tuple(
            record
            for record in sorted(every(AgentRecord), key=lambda record: record.node)
            if (record.node, record.life) not in dismissed
        ),
        dismissed=dismissed,
        statuses=_without_spoiled(statuses, plans, newest),
        committed={
            member: status.committed
            for member, status in statuses.items()
            if status.committed_in >= history_since
        },
        stalls={node.node: node.stall for node in progress},
        failures=tuple(sorted(every(Failed), key=lambda failed: failed.failure.at)),
        component_faults=tuple(sorted(every(ComponentFault), key=lambda fault: fault.at)),
        stop=next(iter(every(Stop)), None),
        stop_requested=next(iter(every(StopRequested)), None),
        drain_requests=tuple(sorted(every(DrainRequested), key=lambda request: request.node)),
        save_request=next(iter(every(SaveRequested)), None),
        record=next(iter(every(FailureRecord)), FailureRecord()),
        time_limit=next(iter(every(TimeLimitNear)), None),
        burn_in=next(iter(every(BurnInVerdict)), None),
        scale=next(iter(every(ScaleState)), None),
        scale_requested=next(iter(every(ScaleRequested)), None),
        rollback_requests=tuple(sorted(every(RollbackRequested), key=lambda request: request.id)),
        checkpoint_requests=tuple(sorted(every(CheckpointRequested), key=lambda it: it.id)),
        update_requests=tuple(sorted(every(UpdateRequested), key=lambda request: request.id)),
        operating=next(iter(every(SettingsChanged)), None),
        settings_requests=tuple(sorted(every(SettingsRequested), key=lambda it: it.id)),
    )


def _without_spoiled(
    statuses: Mapping[Member, WorkerStatus], plans: Mapping[int, Plan], announced: Quiesce | None
) -> Mapping[Member, WorkerStatus]:
    """Drop the errors that an abort may have caused, which the previous leader has ignored."""
    aborted = {old for old, new in pairwise(plans) if plans[new].is_in_place}
    if announced is not None and announced.urgent and announced.in_place:
        aborted.add(max(plans, default=0))
    if not aborted:
        return statuses

    def cleaned(status: WorkerStatus) -> WorkerStatus:
        script = status.script
        anomaly = status.anomaly
        errors = {
            "script": script if isinstance(script, ScriptRaised) else None,
            "anomaly": anomaly if anomaly and anomaly.kind is AnomalyKind.WEIGHTS else None,
            "guests_refused": status.guests_refused,
            "refused": status.refused,
        }
        spoiled = (name for name, error in errors.items() if error and error.generation in aborted)
        return replace(status, **dict.fromkeys(spoiled))

    return {member: cleaned(status) for member, status in statuses.items()}


@dataclass(frozen=True, slots=True)
class TakeOver:
    """The event that gives a newly elected leader the job's state from the store.

    `journaled` identifies the entries that are already in the journal, so that none is repeated.
    """

    recorded: JobSnapshot
    journaled: Journaled


def take_over(job: AnyJob, saves: SavesOnDemand, event: TakeOver, now: float) -> list[Effect]:
    """Resume control of a job as its new leader, from the store's contents in `event`.

    `job` must have been built from the same contents.
    """
    recorded = event.recorded
    members = job.members
    # A trial is settled first, because an open one would make the requests fail.
    result = job.recall_updates(event.journaled)
    for update in recorded.update_requests:
        result += job.updates.record_request(update)
    result += job.operating.recall(event.journaled, is_stored=recorded.operating is not None)
    for settings in recorded.settings_requests:
        result += job.record_settings_request(settings)
    job.errors.recall(event.journaled)
    excused = _excused(job, recorded.failures, event.journaled)
    for fault in recorded.component_faults:
        job.failures.record_component_fault(fault)
    for node, life in recorded.dismissed:
        members.dismiss(node, life)
    for record in recorded.nodes:
        members.add_record(record)
    job.fabrics.recall(event.journaled)
    result += job.locate(members.agents)
    for request in recorded.drain_requests:
        members.ask_to_leave(request.node, request.reason)
    for failed in recorded.failures:
        job.failures.record_incident(failed)
        members.remove(failed.member)
    result += _learn_history(job, recorded, event.journaled)
    result += (record_failure(job, failed) for failed in recorded.failures)
    failures = (failed.failure for failed in recorded.failures)
    result += job.quarantine.take_over(failures, excused, members.is_ready, now)
    result += (DrainedEntry(node=node, life=life) for node, life in sorted(recorded.dismissed))
    gone = job.placed - members.alive()
    written_failures = {entry.id for entry in event.journaled.of(FailureEntry)}
    unrecorded = {
        member
        for member in gone - {failed.member for failed in recorded.failures}
        if str(member) not in written_failures
        and (member.device.node, member.life) not in recorded.dismissed
    }
    evidence = "its agent was gone when another controller began to lead"
    result += record_losses(job, unrecorded, evidence, now)
    result += map(ForgetPlan, recorded.outdated)
    result += _missing_plan_entries(job, recorded, event.journaled)
    job.rates.take_over(_interruptions(event.journaled))
    job.saves.recall_request(recorded.save_request)
    job.resume_ending(recorded.save_request)
    result += job.recall(recorded.statuses.values(), event.journaled, now)
    if recorded.time_limit is not None:
        # The previous leader may not have got to it, and a second save does no harm.
        job.saves.record_time_limit(recorded.time_limit)
    for rollback in recorded.rollback_requests:
        result += job.record_rollback_request(rollback)
    saves.recall(event.journaled)
    for checkpoint in recorded.checkpoint_requests:
        result += saves.record_request(checkpoint.id)
    if recorded.generation:
        result.append(TookOverEntry(generation=job.generation, step=job.step_in_flight()))
    result += job.scaling.take_over(recorded.scale, job.shape)
    if recorded.scale_requested is not None:
        result += job.record_scale_request(recorded.scale_requested)
    if job.generation not in job.plans:
        job.resize()
    if recorded.announced is not None:
        result += _await_answers(job, recorded, recorded.announced, gone, now)
    elif job.plans:
        result += _continue_adoption(job, recorded, now)
    else:
        result += job.plan_if_quiesced(now)
    for node, stall in recorded.stalls.items():
        job.stalls.record_stall(node, stall)
    return result


def _excused(job: AnyJob, failures: Iterable[Failed], journaled: Journaled) -> set[str]:
    """Return the ids of the failures that earlier leaders did not count toward a quarantine."""
    if not job.plans:
        return set()
    when = {
        (it.id, it.detected_at): (it.generation, it.at_step) for it in journaled.of(FailureEntry)
    }
    present = max(job.plans), job.step_in_flight()
    return {
        failed.failure.id
        for failed in failures
        if job.errors.is_excused(failed, *when.get((failed.failure.id, failed.failure.at), present))
    }


def _learn_history(job: AnyJob, recorded: JobSnapshot, journaled: Journaled) -> list[Effect]:
    """Restore the job's history from the store and the journal, after a change of leader.

    The history consists of past rollbacks, checkpoints, those that failed to load, and
    the number of this run's first plan.
    """
    for taken_back in journaled.of(TakenBackEntry):
        job.saves.record_rollback(taken_back.generation, taken_back.step)
    for saved in journaled.of(CheckpointEntry):
        job.saves.record_saved(CheckpointId(saved.step, saved.generation))
    if recorded.generation:
        # Only this run excludes them, because a missing disk may be back for a later run.
        job.saves.recall_excluded(journaled)
    else:
        known = [entry.generation for entry in journaled.of(PlanEntry)]
        known += [entry.generation for entry in journaled.of(QuiesceEntry)]
        job.begin_after(max(known, default=0))
    refusals = (s.refused for s in recorded.statuses.values() if s.refused is not None)
    return [entry for refused in refusals for entry in job.saves.exclude(refused)]


def _await_answers(
    job: AnyJob, recorded: JobSnapshot, announced: Quiesce, gone: Collection[Member], now: float
) -> list[Effect]:
    """Resume a recovery in which the previous leader had told the workers to stop.

    That leader had not made the new plan yet. The workers' answers so far are read from the store.
    """
    entry = job.quiesce(announced, now)
    if job.plans and not announced.abort_all:
        job.watch_stalls()
    for report in recorded.reports:
        job.quiescence.add_report(report)
    for node in recorded.answered:
        job.quiescence.record_agent_alive(node)
    unannounced = sorted(set(gone).difference(announced.lost)) if job.plans else ()
    if unannounced:
        return [entry, *_announce_lost(job, unannounced, now)]
    return [entry, *job.plan_if_quiesced(now)]


def _continue_adoption(job: AnyJob, recorded: JobSnapshot, now: float) -> list[Effect]:
    """Resume a recovery in which the previous leader had already published the new plan.

    The workers' stored statuses say how far they have come in switching to that plan.
    """
    job.phases.move(Transition.PLAN)
    result: list[Effect] = [*newest_plan_entries(job, recorded)]
    current = [
        status
        for status in recorded.statuses.values()
        if status.generation == job.generation and status.member in job.placed
    ]
    job.await_adoption()
    for phase in RecoveryPhase:
        for status in current:
            if phase in status.phases:
                result += job.record_phase(PhaseDone(job.generation, status.member, phase, now))
    if lost := sorted(job.placed - job.members.alive()):
        return result + _announce_lost(job, lost, now)
    for status in current:
        if status.refused is not None and status.refused.generation == job.generation:
            return result + job.refuse_checkpoint(status.refused, now)
        if status.anomaly is not None and status.anomaly.generation == job.generation:
            result += job.record_anomaly(status.anomaly, now)
            if job.phases.is_interrupted:
                return result
        if status.broken:
            report = ConnectionLost(job.generation, status.member, "it lost a connection")
            record_lost_connection(job, report, now)
    return result + job.complete_if_done(now)


def _announce_lost(job: AnyJob, lost: Iterable[Member], now: float) -> list[Effect]:
    names = ", ".join(str(member.device) for member in lost)
    return job.stop_ranks(f"{names} failed while the job had no leader", now, urgent=True)


def _interruptions(journaled: Journaled) -> list[float]:
    """Return the times at which failures stopped the job, however many workers each one ended."""
    planned = {entry.generation for entry in journaled.of(PlanEntry)}
    stops = journaled.of(QuiesceEntry)
    return [stop.at for stop in stops if stop.urgent and stop.generation - 1 in planned]


def _missing_plan_entries(
    job: AnyJob, recorded: JobSnapshot, journaled: Journaled
) -> list[JournalEntry]:
    """Return the journal entries for stored plans that are missing from the journal.

    These entries have less detail, because the workers' reports from that time are gone. A plan
    whose recovery is still in progress is left to `newest_plan_entries`, which has the reports.
    """
    plans = list(recorded.plans.values())
    known = plans if recorded.announced is not None else plans[:-1]
    written = {entry.generation for entry in journaled.of(PlanEntry)}
    return [
        job.plan_entry(plan, before, lost_steps=0)
        for before, plan in zip([None, *plans], known, strict=False)
        if plan.generation not in written
    ]


def newest_plan_entries(job: AnyJob, recorded: JobSnapshot) -> list[JournalEntry]:
    """Return the journal entries that describe the latest plan in the store."""
    *earlier, plan = recorded.plans.values()
    answers = [answer for report in recorded.reports for answer in report.workers]
    before_it = (s for s in recorded.statuses.values() if s.committed_in < plan.generation)
    steps = [status.committed for status in before_it]
    before = earlier[-1] if earlier else None
    lost_steps = max(0, max(steps, default=-1) + 1 - plan.resume_step)
    return with_quiesce_entry(job.plan_entry(plan, before, lost_steps), answers)

"""The status of a multi-node job, read from its keys in the store.

The store has only what the job needs to continue, and no history: the leader and standbys, the
latest plan, the agents, the latest steps, and the failures. Timings and the time breakdown are in
the run's files.
"""

from __future__ import annotations

from collections.abc import Iterator
from operator import attrgetter

from msgspec.structs import replace

from everstep.elastic.controller.base.journal_entries import failure_entry, guests_of
from everstep.elastic.controller.base.phases import Phase
from everstep.elastic.controller.takeover import JobSnapshot, read_snapshot
from everstep.elastic.controller.workers.slow_user_code import describe_wait
from everstep.elastic.launch.protocol_version import check_protocol
from everstep.elastic.launch.stored_job import NoJob
from everstep.elastic.leader.last_resort import messages_in
from everstep.elastic.planning.protection import Obstacles
from everstep.elastic.protocol.attempts import FailureRecord, Response
from everstep.elastic.protocol.bans import Source, Subject
from everstep.elastic.protocol.keys import (
    controller_key,
    job_prefix,
    leader_key,
)
from everstep.elastic.protocol.messages import (
    NodeProgress,
    RecoveryPhase,
    StepDone,
    StepTrained,
    UserCodeSlow,
)
from everstep.elastic.protocol.plan import Plan
from everstep.elastic.run_files.full_speed import FULL
from everstep.elastic.run_files.incident import Incident
from everstep.elastic.run_files.incident_history import IncidentHistory
from everstep.elastic.run_files.job_stats import ENDED, Condition
from everstep.elastic.run_files.status import (
    SHOWN_FAILURES,
    SILENT_SECONDS,
    SILENT_STEPS,
    JobStatus,
    LostGpu,
)
from everstep.elastic.run_files.trained import notice_of
from everstep.elastic.store.port import Store
from everstep.ntp.layout.coordinate import Coordinate


async def stored_status(
    store: Store, job: str, now: float, obstacles: Obstacles | None = None
) -> JobStatus:
    """Return a job's status at the current time `now`. Raises NoJob if the job does not exist.

    `obstacles` are what limits the level of protection according to the job file. Raises OtherJob
    if this version of everstep cannot read the job's keys.
    """
    await check_protocol(store, job)
    found = (await store.get_prefix(job_prefix(job))).values
    if not found:
        raise NoJob(f"The store has no job {job}.")
    leader = found.get(leader_key(job))
    controllers = controller_key(job, "")
    names = [key.removeprefix(controllers) for key in found if key.startswith(controllers)]
    messages = list(messages_in(job, found))
    snapshot = read_snapshot(messages)
    plan = snapshot.plans[max(snapshot.plans)] if snapshot.plans else None
    progress = (message for message in messages if isinstance(message, NodeProgress))
    reports = [report for node in progress for report in node.reports]
    at = attrgetter("at")
    last = max((step for step in reports if isinstance(step, StepDone)), key=at, default=None)
    generation = plan.generation if plan else 0
    trained = _uncommitted(snapshot, generation)
    last_commit_at = trained.committed_at if trained else last.at if last else None
    newest = trained or last
    slow = max((note for note in reports if isinstance(note, UserCodeSlow)), key=at, default=None)
    condition, reason = _condition(snapshot, plan, leader is not None, newest, now)
    is_slow = slow and now - slow.at < SILENT_SECONDS and (newest is None or newest.at < slow.at)
    if slow and is_slow and condition not in ENDED:
        condition = Condition.WAITING_FOR_DATA
        reason = describe_wait(slow)
    ready = (member for node in snapshot.nodes for member in node.ready)
    placed = {member for _, member in plan.placement} if plan else set()
    megatron_part = plan.megatron if plan else None
    asked = snapshot.scale if snapshot.scale and snapshot.scale.wanted else None
    record = snapshot.record
    why_no_guests = _why_no_guests(record, megatron_part.why_no_guests if megatron_part else "")
    verdicts = megatron_part.verdicts if megatron_part else ()
    has_lost_level = False
    if obstacles is not None:
        unbanned = replace(obstacles, reduced_tp=why_no_guests or obstacles.reduced_tp)
        obstacles = unbanned.after(record.bans)
        # The store does not say whether the ranks have reported an obstacle from the start.
        first = unbanned.after(ban for ban in record.bans if ban.source is Source.RANK)
        has_lost_level = obstacles.protection.level is not first.protection.level
    hosts = {f"node{node.node}": node.host for node in snapshot.nodes if node.host}
    return JobStatus(
        job=job,
        name=job,
        condition=condition,
        since=None,
        has_lost_level=has_lost_level,
        reason=reason,
        is_ended_by_user=bool(snapshot.stop and snapshot.stop.stopped_by),
        step=max(snapshot.committed.values(), default=-1),
        generation=max(snapshot.generation, generation),
        last_commit_at=last_commit_at,
        trained=notice_of(trained) if trained and condition not in ENDED else None,
        degrees=plan.degrees() if plan is not None else (),
        vacant=_vacant(plan) if plan is not None else (),
        spares=tuple(str(member) for member in ready if member not in placed),
        quarantined=(),
        lost_gpus=_lost_gpus(snapshot),
        nvlink_domains={f"node{it.node}": it.fabric for it in snapshot.nodes if it.fabric},
        failures=tuple(
            {
                "id": failed.failure.id,
                "kind": failed.failure.kind,
                "device": failed.failure.subject,
                "at_step": failed.fault_step,
                "reason": failed.failure.evidence,
            }
            for failed in snapshot.failures[-SHOWN_FAILURES:]
        ),
        goodput=None,
        goodput_last_hour=None,
        checkpoint=None,
        checkpoint_age_seconds=None,
        time_breakdown={},
        leader=leader.decode() if leader is not None else None,
        standbys=tuple(name for name in sorted(names) if name.encode() != leader),
        snapshot_copies=None if megatron_part is None else 2 if megatron_part.buddies else 1,
        guests=tuple(guests_of(plan)) if plan is not None else (),
        why_no_guests=why_no_guests,
        protection=obstacles.protection if obstacles else None,
        recovery_checks={verdict.kind.value: verdict.outcome for verdict in verdicts},
        bans=record.bans,
        repeated_failure=_repeated_failure(snapshot),
        sees_steps=not (obstacles and obstacles.hooks),
        replicas=plan.full_replicas or None if plan is not None else None,
        wanted_replicas=asked.wanted if asked else None,
        wanted_reason=asked.reason if asked else None,
        incidents=tuple(_incidents(snapshot, IncidentHistory(hosts=hosts))),
        hosts=hosts,
        degraded_gpus=tuple(str(gpu) for node in snapshot.nodes for gpu in node.degraded),
    )


def _incidents(job: JobSnapshot, history: IncidentHistory) -> Iterator[Incident]:
    """Yield the latest failures. The store does not record how they affected the job."""
    for failed in job.failures[-SHOWN_FAILURES:]:
        entry = failure_entry(
            failed, phase=Phase.RUNNING, step_in_flight=0, placed=False, generation=0
        )
        step = failed.worker_step if failed.fault_step is None else failed.fault_step
        yield replace(history.alone(entry), step=step, response="", failed_at=failed.failure.at)


def _uncommitted(job: JobSnapshot, generation: int) -> StepTrained | None:
    """Return the report of the latest plan's newest step, if that lies between two snapshots."""
    for status in job.statuses.values():
        if (trained := status.trained) and trained.generation == generation:
            is_ahead = (generation, trained.step) > (status.committed_in, status.committed)
            return trained if is_ahead else None
    return None


def _lost_gpus(job: JobSnapshot) -> tuple[LostGpu, ...]:
    """Return the GPUs that are absent, or that have had no worker since their failure."""
    ready = {member.device for node in job.nodes for member in node.ready}
    hosts = {node.node: node.host or None for node in job.nodes}
    uuids = dict(pair for node in job.nodes for pair in node.gpus)
    lost = {
        id: LostGpu(
            str(id),
            hosts.get(id.node),
            failure.evidence,
            uuids.get(id),
            failure.at,
            failure.kind,
            str(failure.first_gpu) if failure.first_gpu else None,
            fault,
        )
        for failure, fault in ((failed.failure, failed.fault) for failed in job.failures)
        if (id := failure.device) not in ready and failure.subject
    }
    for node in job.nodes:
        lost |= {device: LostGpu(str(device), hosts[node.node]) for device in node.absent}
    return tuple(lost.values())


def _why_no_guests(record: FailureRecord, planned: str) -> str | None:
    """Return why reduced TP is disabled, given the reason in the latest plan, or None."""
    if any(ban.reason == planned for ban in record.expired):
        planned = ""
    banned = (ban.reason for ban in record.bans if ban.subject is Subject.REDUCED_TP)
    return next(banned, planned or None)


def _repeated_failure(job: JobSnapshot) -> str | None:
    """Return the error that the job is waiting out, unless it has trained since."""
    decision = job.record.decision
    if decision is None or decision.response is not Response.PAUSE or job.stop is not None:
        return None
    has_trained = any(it.committed_in > job.record.generation for it in job.statuses.values())
    return None if has_trained else decision.reason


def _condition(
    job: JobSnapshot,
    plan: Plan | None,
    is_led: bool,
    last: StepDone | StepTrained | None,
    now: float,
) -> tuple[Condition, str]:
    """Return the job's overall state, such as starting or recovering, and the reason for it."""
    if job.stop is not None:
        return Condition(job.stop.outcome), job.stop.reason
    if not is_led and not job.nodes:
        return Condition.SILENT, "the job has no leader and no agents"
    led = "" if is_led else "the job has no leader; "
    if plan is None:
        return Condition.STARTING, f"{led}the workers are starting"
    if job.announced is not None:
        return Condition.RECOVERING, f"{led}{job.announced.reason}"
    running = {
        member
        for member, status in job.statuses.items()
        if status.generation == plan.generation and RecoveryPhase.RESUME in status.phases
    }
    if not all(member in running for _, member in plan.placement):
        return Condition.RECOVERING, f"{led}{plan.reason}"
    if last is not None and now - last.at > max(
        SILENT_SECONDS, SILENT_STEPS * (last.at - last.started_at)
    ):
        return Condition.SILENT, f"{led}the last step was long ago, but the job has not ended"
    condition = Condition.STEPPING if plan.throughput >= FULL else Condition.DEGRADED
    return condition, f"{led}{plan.reason}"


def _vacant(plan: Plan) -> tuple[str, ...]:
    """Return the (replica, stage, TP rank) coordinates in the plan's layout that have no worker."""
    return tuple(
        str(Coordinate(replica.replica, stage, slot))
        for replica in plan.layout.replicas
        for stage in range(plan.stages)
        for slot in range(plan.layout.tp_base)
        if slot not in replica.active or stage >= plan.stages_of(replica.replica)
    )

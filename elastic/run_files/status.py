"""The status of a job at a given time, computed from its statistics without I/O.

A run whose processes were killed records nothing about that. A job that should be training
therefore counts as silent once its last step is much older than a step takes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

import msgspec

from everstep.elastic.planning.protection import Protection
from everstep.elastic.protocol.bans import Ban
from everstep.elastic.protocol.journal.failures import FailureEntry
from everstep.elastic.protocol.journal.job import WorkersReadyEntry
from everstep.elastic.protocol.journal.notices import TrainedNotice
from everstep.elastic.protocol.journal.recovery import (
    PlannedGuest,
    RanksKeptEntry,
)
from everstep.elastic.protocol.journal.training import (
    AnomalyEntry,
    GpuProvenEntry,
    ProofEntry,
    RollbackEntry,
)
from everstep.elastic.run_files.first_layout import FirstLayout
from everstep.elastic.run_files.flag_record import FlagChange
from everstep.elastic.run_files.incident import CORRECTED, Incident
from everstep.elastic.run_files.job_stats import ENDED, Condition, JobStats
from everstep.elastic.run_files.progress import Progress
from everstep.elastic.run_files.speed_record import Slowdown
from everstep.elastic.run_files.summary import summarize_failures
from everstep.elastic.run_files.time_breakdown import goodput

# A job counts as silent once it has finished no step for both this many seconds and this many step
# times.
SILENT_SECONDS = 60.0
SILENT_STEPS = 10

LONGEST_RECOVERY = 900.0
"""The seconds without a journal entry after which a starting or recovering job counts as silent."""
ERRING_SECONDS = 86_400.0
"""The time within which a second corrected result makes its GPU worth an inspection."""
SHOWN_FAILURES = 5
RUNNING = "running"


class Quarantined(msgspec.Struct, frozen=True):
    """A GPU that is not used until the Unix time `release_at`."""

    device: str
    release_at: float
    reason: str


class LostGpu(msgspec.Struct, frozen=True):
    """A GPU that failed or is absent, and has no worker. Unknown values are None."""

    device: str
    host: str | None
    reason: str = "the node started without it"
    uuid: str | None = None
    since: float | None = None
    kind: str | None = None
    first_gpu: str | None = None
    """The GPU whose error has taken the whole node, if one has."""
    fault: int | None = None
    """The number of the injected fault that has taken it, or None if the loss is real."""


class JobStatus(msgspec.Struct, frozen=True):
    """The status of a job at one moment, as `everstep status --json` prints it.

    Unknown values are None or empty. A status that is read from the key-value store lacks the job's
    history, and one that is read from the run directory lacks the controllers' names.
    """

    job: str
    name: str
    """The name under which the run is shown: its folder's, unless the user has named the job."""
    condition: Condition
    since: float | None
    """The Unix time at which the job's current condition began."""
    reason: str
    step: int
    """The latest committed step, counted from 0, or -1 before the first."""
    generation: int
    last_commit_at: float | None
    """The Unix time of the latest committed step."""
    degrees: tuple[tuple[int, ...], ...]
    """The TP degree by replica and pipeline stage."""
    vacant: tuple[str, ...]
    spares: tuple[str, ...]
    """The workers that are ready but have no rank."""
    quarantined: tuple[Quarantined, ...]
    failures: tuple[dict[str, Any], ...]
    """The latest failures, as in summary.json."""
    goodput: float | None
    """The time that the committed steps would have taken at full speed, divided by wall time."""
    goodput_last_hour: float | None
    checkpoint: int | None
    """The step of the latest checkpoint."""
    checkpoint_age_seconds: float | None
    time_breakdown: dict[str, float] = msgspec.field(name="ledger")
    """The seconds spent in each category of the time breakdown."""
    pods: tuple[str, ...] = ()
    """The reasons why nodes have no agent."""
    nvlink_domains: dict[str, str] = {}
    """The NVLink domain of each node that may share it with other nodes."""
    leader: str | None = None
    """The name of the leading controller. `standbys` names the other controllers."""
    standbys: tuple[str, ...] = ()
    progress: Progress | None = None
    slowest_devices: dict[str, float] = {}
    stragglers: tuple[str, ...] = ()
    hang: str | None = None
    loop: str = "megatron"
    snapshot_copies: int | None = None
    """The number of nodes that hold each snapshot, or 0 if none are taken."""
    snapshot_interval: float | None = None
    """The number of steps between two snapshots."""
    snapshot_interval_cause: str | None = None
    """Why that number is above 1: `copying`, `memory` or `overhead`."""
    snapshot_buffers: int | None = None
    """The number of snapshots that each rank keeps in host memory, without backups."""
    local_copies: int = 0
    """The further ones that it keeps of the steps between two snapshots, which get no backup."""
    snapshot_overhead: float | None = None
    """The measured fraction that snapshots add to the step time."""
    script_error: str | None = None
    """The latest exception of the script."""
    guests: tuple[PlannedGuest, ...] = ()
    """The reduced-TP replicas, as in the journal's plan entry."""
    why_no_guests: str | None = None
    """The reason why replicas that lost a GPU are dropped instead of running at reduced TP."""
    why_no_snapshots: str | None = None
    replicas: int | None = None
    """The current number of replicas, if the job has a range of sizes or was scaled."""
    wanted_replicas: int | None = None
    """The requested number of replicas. `wanted_reason` says why it was requested."""
    wanted_reason: str | None = None
    failed_saves: int = 0
    """The number of saves in a row that have failed. `save_error` has the latest reason."""
    save_error: str | None = None
    protection: Protection | None = None
    """The level of protection, why it is not higher, and what would raise it."""
    recovery_checks: dict[str, str] = {}
    """The outcome of the latest check of each kind of recovery that the job has used."""
    sees_steps: bool = True
    """Whether everstep follows the job's steps, instead of only restarting its command."""
    last_recovery: RanksKeptEntry | None = None
    """The ranks and communicators that the latest recovery kept, as in the journal."""
    warm_spares: tuple[str, ...] = ()
    last_spike: AnomalyEntry | None = None
    spike_since: int | None = None
    """The first step of a spike that still lasts."""
    last_rollback: RollbackEntry | None = None
    skipped_batches: tuple[tuple[int, int], ...] = ()
    """The first and the last batch of each range that the job has skipped, counted from 0."""
    last_proof: ProofEntry | None = None
    last_proven_gpu: GpuProvenEntry | None = None
    """The latest GPU that was proven faulty, with the steps that it may have spoiled."""
    returned_to: int | None = None
    """The iteration before those steps to which the job has gone back, or null if it has not."""
    lost_gpus: tuple[LostGpu, ...] = ()
    update_problem: str | None = None
    """Why the latest update was refused or reverted, if it was."""
    bans: tuple[Ban, ...] = ()
    """What the job does without, as in the journal."""
    repeated_failure: str | None = None
    """The error that the job keeps having, until it commits a step."""
    trained: TrainedNotice | None = None
    """The newest step, if it lies between two snapshots. `step` and `progress` are committed."""
    incidents: tuple[Incident, ...] = ()
    """The latest incidents, oldest first."""
    hosts: dict[str, str] = {}
    """The host of each node."""
    missing_workers: int = 0
    """The number of workers that a starting job still waits for."""
    is_ended_by_user: bool = False
    """Whether the job has ended after `everstep stop` or Ctrl-C."""
    waits_until: float | None = None
    """The Unix time at which a job that is waiting for GPUs gives up."""
    snapshot_on_disk: int | None = None
    """The step of a snapshot on disk that is newer than `checkpoint`."""
    fewest_replicas: int = 1
    """The number of replicas below which the job waits for GPUs."""
    absent_nodes: tuple[str, ...] = ()
    """The nodes that had joined the job, but have no worker now."""
    not_started: str | None = None
    """Why a launch that is newer than all of the above has not started, if there is one."""
    degraded_gpus: tuple[str, ...] = ()
    """The GPUs that still work, but have hardware warnings."""
    reset_state: str | None = None
    """What a resume has reset of the state in the script's own files, if anything."""
    slowdown: Slowdown | None = None
    """The step times, if the job is much slower than before on as many GPUs, or ended that way."""
    injected_suspects: tuple[str, ...] = ()
    """The slow, degraded or quarantined GPUs in which an injected fault has fired."""
    notify_problem: str | None = None
    """How notify.command has failed within the last day, unless it has worked since."""
    warnings: tuple[str, ...] = ()
    """What the controllers have found wrong with the cluster, such as the places of etcd's pods."""
    flag_changes: tuple[FlagChange, ...] = ()
    """The changes of the script's flags, and of its code by updates, oldest first."""
    updated_settings: dict[str, Any] = {}
    """The operating settings that updates override, with a placeholder for notify.command."""
    resume_command: str | None = None
    """What launches the run again, if it has recorded its command."""
    first_layout: FirstLayout | None = None
    """Up to where the run can be expected to equal torchrun's bit for bit."""
    erring_gpus: tuple[str, ...] = ()
    """The GPUs or nodes that have had several results corrected in this launch's last day."""
    has_lost_level: bool = False
    """Whether `protection` has fallen during this launch."""
    result_checks: dict[str, str] = {}
    """For each check for wrong results, "on" or why it is off, once the ranks have reported."""

    @property
    def state(self) -> str:
        """The condition as people read it. A command without hooks is not known to step."""
        is_unseen = self.condition is Condition.STEPPING and not self.sees_steps
        return RUNNING if is_unseen else self.condition

    @property
    def is_on_trial(self) -> bool:
        """Whether a command without hooks has only just started again after an incident."""
        is_running = self.condition is Condition.STEPPING
        return is_running and any(incident.is_on_trial for incident in self.incidents)


def job_status(stats: JobStats, now: float, steps: int | None = None) -> JobStatus:
    """Return the job's status at the time `now`, which must not precede any journal entry.

    `steps` is the total number of steps that the job is to train.
    """
    condition, since, reason = _condition(stats, now)
    plan = stats.plan
    line = stats.line
    saved = stats.saves.latest
    failed = stats.saves.failed
    seconds = stats.time_breakdown.seconds(now)
    placed = set(stats.members.values())
    progress = stats.recent.progress(stats.updated.get("train.steps", steps))
    if progress is not None and condition in ENDED:
        progress = msgspec.structs.replace(progress, seconds_left=None)
    copies = plan.snapshot_copies or None if plan else None
    error = stats.script_error
    copies = 0 if stats.why_no_snapshots or not stats.sees_steps else copies
    when = f"in step {error.step} " if error and stats.sees_steps else ""
    present = {f"node{node}" for node, workers in stats.ready.items() if workers}
    ready = sum(map(len, stats.ready.values()))
    return JobStatus(
        job=stats.job,
        name=stats.job,
        condition=condition,
        since=since,
        reason=reason,
        is_ended_by_user=condition in ENDED and stats.is_ended_by_user,
        step=line["step"] if line is not None else -1,
        generation=plan.generation if plan is not None else 0,
        last_commit_at=line["at"] if line is not None else None,
        degrees=tuple(map(tuple, plan.degrees)) if plan is not None else (),
        vacant=tuple(sorted(slot for slot, worker in stats.members.items() if worker is None)),
        spares=tuple(
            worker for ready in stats.ready.values() for worker in ready if worker not in placed
        ),
        quarantined=tuple(
            Quarantined(device, entry.release_at, entry.reason)
            for device, entry in stats.quarantined.items()
        ),
        failures=tuple(
            summarize_failures(tuple(stats.told), sees_steps=stats.sees_steps)[-SHOWN_FAILURES:]
        ),
        goodput=goodput(seconds),
        goodput_last_hour=stats.goodput_of_last_hour(now),
        checkpoint=saved.step if saved is not None else None,
        checkpoint_age_seconds=now - saved.at if saved is not None else None,
        time_breakdown={state: round(total, 3) for state, total in seconds.items()},
        nvlink_domains={f"node{n}": name for n, name in sorted(stats.domains.items()) if name},
        pods=tuple(f"node{node}: {why}" for node, why in sorted(stats.pods.items())),
        lost_gpus=tuple(_lost_gpu(device, cause) for device, cause in stats.lost.items()),
        progress=progress,
        slowest_devices=dict(stats.slowest),
        stragglers=tuple(entry.reason for entry in stats.slow.values()),
        hang=f"in step {stats.hang.step}: {stats.hang.reason}" if stats.hang else None,
        loop=stats.loop,
        snapshot_copies=copies,
        snapshot_interval=stats.snapshot_interval if copies else None,
        snapshot_interval_cause=(
            stats.snapshot_interval_cause if copies and stats.snapshot_interval > 1 else None
        ),
        snapshot_buffers=stats.snapshot_cost.buffers if stats.snapshot_cost else None,
        local_copies=stats.local_copies if copies else 0,
        snapshot_overhead=stats.snapshot_cost.overhead if stats.snapshot_cost else None,
        script_error=f"{when}on {error.member}: {error.error}" if error else None,
        guests=tuple(plan.guests or ()) if plan is not None else (),
        why_no_guests=stats.why_no_guests,
        reset_state=stats.reset_state,
        slowdown=stats.time_breakdown.slowdown,
        why_no_snapshots=stats.why_no_snapshots,
        replicas=stats.replicas,
        wanted_replicas=stats.asked.wanted if stats.asked else None,
        wanted_reason=stats.asked.reason if stats.asked else None,
        update_problem=stats.update_problem,
        updated_settings=dict(stats.flags.operating),
        failed_saves=failed.failures if failed else 0,
        save_error=failed.reason if failed else None,
        protection=stats.protection,
        recovery_checks={kind.value: check.outcome for kind, check in stats.checks.items()},
        bans=tuple(stats.bans),
        repeated_failure=_repeated_failure(stats) if condition not in ENDED else None,
        sees_steps=stats.sees_steps,
        trained=stats.trained,
        last_recovery=stats.kept,
        warm_spares=tuple(stats.warm_spares),
        last_spike=stats.spikes.latest,
        spike_since=stats.spikes.since,
        last_proof=stats.proofs.last_proof,
        last_proven_gpu=stats.proofs.last_proven,
        result_checks=dict(stats.proofs.checks),
        returned_to=stats.proofs.returned_to,
        last_rollback=stats.spikes.latest_rollback,
        skipped_batches=tuple((part.start, part.stop - 1) for part in stats.spikes.skipped),
        incidents=latest_incidents(stats.history.incidents, SHOWN_FAILURES),
        first_layout=stats.layouts.up_to(line["step"]) if line is not None else None,
        hosts=dict(stats.history.hosts),
        absent_nodes=tuple(node for node in stats.history.hosts if node not in present),
        missing_workers=0 if stats.members else max(0, stats.workers - ready),
        waits_until=stats.waits_until or None if condition not in ENDED else None,
        snapshot_on_disk=stats.saves.snapshot.step if stats.saves.snapshot else None,
        injected_suspects=_injected_suspects(stats),
        erring_gpus=_erring_gpus(stats, now),
        has_lost_level=stats.has_lost_level,
        degraded_gpus=tuple(
            gpu
            for node in stats.ready
            for gpu in stats.degraded.get(node, ())
            if gpu not in stats.lost
        ),
    )


def _repeated_failure(stats: JobStats) -> str | None:
    if stats.retry:
        return stats.retry.reason
    # An earlier launch's crash loop may have been fixed since.
    own = (it for it in stats.history.incidents if it.is_on_trial and it.at >= stats.started_at)
    return next((incident.cause for incident in own if incident.times > 1), None)


def _injected_suspects(stats: JobStats) -> tuple[str, ...]:
    suspects = {*stats.slow, *stats.quarantined}.union(*stats.degraded.values())
    return tuple(gpu for gpu in stats.injected if gpu in suspects)


def _erring_gpus(stats: JobStats, now: float) -> tuple[str, ...]:
    # Another launch may give a node's number to another host.
    since = max(stats.started_at, now - ERRING_SECONDS)
    hosts = stats.history.hosts
    counts = Counter(
        it.device
        for it in stats.history.incidents
        if it.kind == CORRECTED and it.at >= since and it.fault is None
        if it.device and it.host == hosts.get(it.device.partition("/")[0])
    )
    return tuple(device for device, count in counts.items() if count > 1)


def latest_incidents(incidents: Sequence[Incident], count: int) -> tuple[Incident, ...]:
    """Return the latest incidents. Mere warnings never displace the last that stopped training."""
    shown = incidents[-count:]
    stops = [incident for incident in incidents if incident.stopped_training]
    return (stops[-1], *shown[1:]) if stops and stops[-1] not in shown else tuple(shown)


def _lost_gpu(device: str, cause: FailureEntry | WorkersReadyEntry) -> LostGpu:
    if isinstance(cause, WorkersReadyEntry):
        return LostGpu(device, cause.host or None)
    first_gpu = cause.first_gpu or None
    uuid = cause.gpu if first_gpu in (None, device) else None
    return LostGpu(
        device,
        cause.host or None,
        cause.evidence,
        uuid or None,
        cause.at,
        cause.kind,
        first_gpu,
        cause.fault,
    )


def _condition(stats: JobStats, now: float) -> tuple[Condition, float, str]:
    """Return the job's overall state, such as recovering, with its start time and its reason."""
    found = stats.condition, stats.since, stats.reason
    if stats.condition in ENDED:
        return found
    if (slow := stats.slow_user_code) and now < slow.began_at + slow.limit_seconds:
        return Condition.WAITING_FOR_DATA, slow.began_at, slow.reason
    # Without a notice of a newer step, the next may come only with a snapshot.
    steps = SILENT_STEPS * (1 if stats.trained else stats.snapshot_interval)
    slowdown = stats.time_breakdown.slowdown
    seconds = slowdown.step_seconds if slowdown else stats.time_breakdown.usual_seconds
    limit = max(SILENT_SECONDS, steps * seconds)
    if stats.condition in (Condition.STARTING, Condition.RECOVERING) or not stats.sees_steps:
        limit = max(limit, LONGEST_RECOVERY)
    if now - max(stats.last_at, stats.waits_until) <= limit:
        return found
    reason = f"The job was last {stats.condition}, and has neither reported since nor ended."
    return Condition.SILENT, stats.last_at, reason

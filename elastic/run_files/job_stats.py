"""The current statistics of a job, accumulated from its journal entries and step lines.

Entries and lines are added in time order, and the module does no I/O. Status, metrics and the
report all take their values from here, so that they never disagree.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from operator import attrgetter
from typing import Any

from msgspec.structs import replace

from everstep.elastic.planning.protection import Level, Obstacles, Protection
from everstep.elastic.protocol.anomalies import Diagnosis, Remedy
from everstep.elastic.protocol.bans import Ban, bans_for_mismatches
from everstep.elastic.protocol.journal.checkpoints import (
    NoSnapshotsEntry,
    OwnFilesEntry,
    SnapshotCostEntry,
    SnapshotIntervalEntry,
)
from everstep.elastic.protocol.journal.entry import FORMAT, JournalEntry, UnknownEntry
from everstep.elastic.protocol.journal.failures import (
    BansEntry,
    DeviceSpeedsEntry,
    FailureEntry,
    HangEntry,
    PodTroubleEntry,
    QuarantinedEntry,
    QuarantineOverEntry,
    RetryEntry,
    StragglerEntry,
)
from everstep.elastic.protocol.journal.job import (
    FinishEntry,
    NvlinkDomainEntry,
    RestartEntry,
    StartEntry,
    StillRunningEntry,
    TookOverEntry,
    WallClockSetEntry,
    WorkersReadyEntry,
)
from everstep.elastic.protocol.journal.notices import TrainedNotice
from everstep.elastic.protocol.journal.recovery import (
    GrowthPostponedEntry,
    GuestsRefusedEntry,
    PhaseDoneEntry,
    PlanEntry,
    QuiesceEntry,
    RanksKeptEntry,
    RecoveryCheckedEntry,
    ResumedEntry,
    RunningEntry,
    SpareWarmedEntry,
    WaitingForDevicesEntry,
)
from everstep.elastic.protocol.journal.requests import (
    DrainedEntry,
    ScaleRequestedEntry,
    ScaleRevertedEntry,
    SettingsChangedEntry,
    UpdateAppliedEntry,
    UpdateRefusedEntry,
    UpdateRevertedEntry,
    UpdateSkippedEntry,
)
from everstep.elastic.protocol.journal.training import (
    AnomalyEntry,
    NonFiniteEntry,
    RollbackEntry,
    ScriptErrorEntry,
    UserCodeReturnedEntry,
    UserCodeSlowEntry,
)
from everstep.elastic.protocol.recovery_checks import CheckOutcome, RecoveryKind
from everstep.elastic.run_files.first_layout import LayoutHistory
from everstep.elastic.run_files.flag_record import FlagRecord
from everstep.elastic.run_files.full_speed import FULL
from everstep.elastic.run_files.hardware_faults import follow_injected
from everstep.elastic.run_files.incident_history import IncidentHistory
from everstep.elastic.run_files.last_hour import LastHour
from everstep.elastic.run_files.progress import RecentSteps
from everstep.elastic.run_files.proof_history import ProofHistory
from everstep.elastic.run_files.save_history import SaveHistory
from everstep.elastic.run_files.spike_history import SpikeHistory
from everstep.elastic.run_files.step_seconds import StepSeconds
from everstep.elastic.run_files.time_breakdown import StepLine, TimeBreakdown, goodput
from everstep.elastic.run_files.transitions import Transitions

Told = FailureEntry | PlanEntry | ResumedEntry | RestartEntry
"""The journal entries that describe failures and their recoveries."""
KEPT = 256
"""The number of recent journal entries about failures and recoveries that are kept."""


class NewerJournal(ValueError):
    """The journal was written by a newer version, in a format that this version cannot read."""


class Condition(StrEnum):
    """The overall state of a job. The values from COMPLETED on say how the job ended."""

    STARTING = "starting"
    STEPPING = "stepping"
    DEGRADED = "degraded"
    """The job is training, but GPUs are missing."""
    RECOVERING = "recovering"
    WAITING_FOR_DATA = "waiting_for_data"
    SILENT = "silent"
    """The job should be training, but has recorded nothing for too long."""
    COMPLETED = "completed"
    SAVED = "saved"
    HALTED = "halted"
    FAILED = "failed"
    INTERRUPTED = "interrupted"
    RESUME_TO_DISAMBIGUATE = "resume_to_disambiguate"
    FAILED_ON_RESULT_VALIDATION = "failed_on_result_validation"


ENDED = tuple(Condition)[tuple(Condition).index(Condition.COMPLETED) :]
"""The values of `Condition` that mean that a job has ended."""
PHASES = ("starting", "quiescing", "rebuilding", "resharding", "resuming", "running", *ENDED)
"""The values of the controller's `Phase`, followed by the ways in which a job can end."""
_AT_ITS_STEP = (ResumedEntry, NonFiniteEntry)
"""The journal entries that are dated by their step's time, because the ranks report them some
steps later."""
_NEXT_PHASE = {"rebuild": "resharding", "reshard": "resuming"}


def of_size(members: Mapping[str, str | None], replicas: int) -> dict[str, str | None]:
    """Return the workers by position, limited to the job's current number of replicas.

    A position is a replica, a pipeline stage and a TP rank. Positions that the job had only at a
    larger size are dropped, so that they do not count as vacant.
    """
    numbers = {slot: int(slot.split()[1]) for slot in members}
    active = {numbers[slot] for slot, member in members.items() if member}
    kept = set(sorted(set(numbers.values()), key=lambda n: (n not in active, n))[:replicas])
    return {slot: member for slot, member in members.items() if numbers[slot] in kept}


@dataclass(slots=True)
class JobStats:
    """The statistics of one run."""

    job: str = ""
    loop: str = "megatron"
    """It is `everstep` in the runs of the frozen loop, which releases up to 0.9 had."""
    condition: Condition = Condition.STARTING
    since: float = 0.0
    reason: str = "The workers are starting."
    is_ended_by_user: bool = False
    """Whether a user asked for the end of the last launch that has ended."""
    phase: str = PHASES[0]
    started_at: float = 0.0
    """The time of the job's last start."""
    time_breakdown: TimeBreakdown = field(default_factory=TimeBreakdown)
    recent: RecentSteps = field(default_factory=RecentSteps)
    spikes: SpikeHistory = field(default_factory=SpikeHistory)
    proofs: ProofHistory = field(default_factory=ProofHistory)
    saves: SaveHistory = field(default_factory=SaveHistory)
    history: IncidentHistory = field(default_factory=partial(IncidentHistory, keeps_all=True))
    transitions: Transitions = field(default_factory=Transitions)
    plan: PlanEntry | None = None
    """The latest plan."""
    line: StepLine | None = None
    """The line in steps.jsonl of the latest committed step."""
    best_throughput: float = 0.0
    """The highest throughput of any plan that has committed a step since the job's last start."""
    step_seconds: StepSeconds = field(default_factory=StepSeconds)
    last_at: float = 0.0
    workers: int = 0
    """The number of workers when all GPUs are present."""
    members: dict[str, str | None] = field(default_factory=dict)
    """The worker at each position (replica, stage, TP rank), or None if the position is vacant."""
    active: int = 0
    """The number of positions (replica, stage, TP rank) that have a worker."""
    ready: dict[int, tuple[str, ...]] = field(default_factory=dict)
    """The workers that are ready, by node."""
    degraded: dict[int, tuple[str, ...]] = field(default_factory=dict)
    """The GPUs that have hardware warnings, by node."""
    quarantined: dict[str, QuarantinedEntry] = field(default_factory=dict)
    lost: dict[str, FailureEntry | WorkersReadyEntry] = field(default_factory=dict)
    """The GPUs that failed or are absent, with the entry that says so, until they have a worker."""
    injected: dict[str, int] = field(default_factory=dict)
    """The injected fault that may still affect a live worker, by GPU."""
    pods: dict[int, str] = field(default_factory=dict)
    """The reason why a node has no agent, by node."""
    domains: dict[int, str] = field(default_factory=dict)
    """The multi-node NVLink domain of each node that has had one."""
    told: deque[Told] = field(default_factory=lambda: deque(maxlen=KEPT))
    """The recent journal entries for the `failures` of `everstep status --json`."""
    slow: dict[str, StragglerEntry] = field(default_factory=dict)
    """The newest journal entry about each straggler."""
    slowest: dict[str, float] = field(default_factory=dict)
    """The latest ranking of the slowest GPUs, with their slowness."""
    hang: HangEntry | None = None
    slow_user_code: UserCodeSlowEntry | None = None
    """The journal entry of an ongoing wait for data."""
    snapshot_interval: float = 1.0
    """The number of steps between two snapshots."""
    snapshot_interval_cause: str = "copying"
    local_copies: int = 0
    snapshot_cost: SnapshotCostEntry | None = None
    """What the snapshots of the latest plan cost."""
    why_no_snapshots: str | None = None
    """The reason why the job has taken no snapshots since its last start, if that is the case."""
    reset_state: str | None = None
    """What a resume has reset of the state in the script's own files."""
    script_error: ScriptErrorEntry | None = None
    """The latest error of the script since the job's last start."""
    why_no_guests: str | None = None
    """The reason why the job drops replicas that lost a GPU, or None if it keeps them."""
    obstacles: Obstacles | None = None
    """What limited the level of protection at the job's last start."""
    checks: dict[RecoveryKind, RecoveryCheckedEntry] = field(default_factory=dict)
    """The latest check of each kind of recovery since then."""
    bans: Sequence[Ban] = ()
    """What the job does without, as the controller's failure policy has it."""
    retry: RetryEntry | None = None
    """The latest response to a repeated failure, until the job commits a step."""
    kept: RanksKeptEntry | None = None
    """What the latest recovery has kept."""
    warm_ups: dict[str, SpareWarmedEntry] = field(default_factory=dict)
    """The outcome of each idle worker's warm-up."""
    update_problem: str | None = None
    """Why the latest update was refused or reverted, if it was."""
    flags: FlagRecord = field(default_factory=FlagRecord)
    layouts: LayoutHistory = field(default_factory=LayoutHistory)
    replicas: int | None = None
    """The job's current number of replicas, or None if that is both its initial and its largest
    size."""
    asked: ScaleRequestedEntry | ScaleRevertedEntry | None = None
    """The journal entry of the scaling request that is in effect, if any."""
    has_spares: bool = False
    """Whether the job started with more GPUs than its initial size needs."""
    waits_until: float = 0.0
    """The time until which the job waits for GPUs, or 0."""
    unknown: Counter[str] = field(default_factory=Counter)
    """The number of journal entries of each event type that this version does not know."""
    clock_skew: float = 0.0
    """The largest backward jump in journal times, or change of a wall clock, in seconds."""
    _best_level: Level = Level.RESTARTS
    """The highest level at which the job has begun to train since its last start or update."""
    _trained: TrainedNotice | None = None
    _first_replicas: int | None = None
    _journal_at: float = 0.0
    _last_hour: LastHour = field(default_factory=LastHour)

    @property
    def updated(self) -> Mapping[str, Any]:
        """The settings that `everstep update` has changed, by their dotted names."""
        return self.flags.updated

    @property
    def sees_steps(self) -> bool:
        """Whether everstep follows the job's steps, instead of only restarting its command."""
        return not (self.obstacles and self.obstacles.hooks)

    @property
    def trained(self) -> TrainedNotice | None:
        """The newest step of the running ranks, if it is still waiting for a snapshot."""
        notice = self._trained
        plan = self.plan
        if notice is None or plan is None or self.phase not in ("running", "quiescing"):
            return None
        is_ahead = self.line is None or notice.step > self.line["step"]
        return notice if is_ahead and notice.generation == plan.generation else None

    @property
    def trained_at(self) -> float:
        """The time at which the job last finished a step, even one that was undone, or 0."""
        committed_at: float = self.line["at"] if self.line is not None else 0.0
        return max(committed_at, self._trained.at if self._trained else 0.0)

    @property
    def reached(self) -> int:
        """The newest step that is known to be finished, committed or not, or -1."""
        if trained := self.trained:
            return trained.step
        return int(self.line["step"]) if self.line is not None else -1

    @property
    def warm_spares(self) -> list[str]:
        """The idle workers that have run the script, and so can join quickly."""
        warm = {member for member, entry in self.warm_ups.items() if not entry.why_not}
        return [member for ready in self.ready.values() for member in ready if member in warm]

    @property
    def protection(self) -> Protection | None:
        """The level of protection, given all that the job has found out since its start."""
        if (found := self._obstacles_now()) is None:
            return None
        # Journals from before the `bans` event have only the checks.
        failed = {
            k: it.reason for k, it in self.checks.items() if it.outcome == CheckOutcome.MISMATCH
        }
        return found.after([*bans_for_mismatches(failed), *self.bans]).protection

    @property
    def has_lost_level(self) -> bool:
        """Whether bans lower the level of protection, or the job has trained at a higher one."""
        if (found := self._obstacles_now()) is None or (protection := self.protection) is None:
            return False
        return protection.level.height < max(self._best_level.height, found.protection.level.height)

    def _obstacles_now(self) -> Obstacles | None:
        if (first := self.obstacles) is None:
            return None
        why_not_fewer = self.updated.get("megatron.why_not.fewer_replicas", first.fewer_replicas)
        has_other_guests = self.updated.keys() & {"megatron.guests", "megatron.why_not.guests"}
        return replace(
            first,
            snapshots=self.why_no_snapshots or first.snapshots,
            fewer_replicas=why_not_fewer or "",
            reduced_tp=self.why_no_guests or ("" if has_other_guests else first.reduced_tp),
        )

    def add(self, entry: JournalEntry | StepLine) -> None:
        """Update the statistics with a journal entry or a step line. Raises NewerJournal."""
        if not isinstance(entry, JournalEntry):
            self._add_steps((entry,))
            return
        at = entry.at
        self.transitions.add(entry, self.last_at)
        self.last_at = max(self.last_at, at)
        if isinstance(entry, TrainedNotice):
            self._trained = entry
            return
        self.time_breakdown.add(entry)
        self.spikes.add(entry)
        self.proofs.add(entry)
        self.saves.add(entry)
        self.history.add(entry)
        self.flags.add(entry)
        self.layouts.add(entry)
        follow_injected(self.injected, entry)
        if not isinstance(entry, _AT_ITS_STEP):
            self.clock_skew = max(self.clock_skew, self._journal_at - at)
            self._journal_at = at
        if isinstance(entry, Told):
            self.told.append(entry)
        if isinstance(entry, ResumedEntry) and (protection := self.protection):
            self._best_level = max(self._best_level, protection.level, key=attrgetter("height"))
        match entry:
            case StartEntry() | RestartEntry():
                self._start(entry)
            case QuiesceEntry():
                cause = entry.reason.rpartition(": stop ")[0] or entry.reason
                reason = f"the ranks are stopping for a new plan ({cause})"
                self._enter(Condition.RECOVERING, at, reason, "quiescing")
            case PlanEntry():
                self._adopt(entry)
            case PhaseDoneEntry():
                self.phase = _NEXT_PHASE.get(entry.phase, self.phase)
            case RunningEntry() if self.plan is not None:
                is_whole = self.plan.throughput >= FULL
                condition = Condition.STEPPING if is_whole else Condition.DEGRADED
                self._enter(condition, at, self.plan.reason, "running")
            case FinishEntry():
                outcome = Condition(entry.outcome)
                self._enter(outcome, at, entry.reason, outcome)
                self.is_ended_by_user = entry.is_by_user
            case FailureEntry() if entry.member is not None:
                # A lost node's record is gone, so no entry will update its ready workers.
                node = int(entry.member.partition("/")[0].removeprefix("node"))
                ready = self.ready.get(node, ())
                self.ready[node] = tuple(member for member in ready if member != entry.member)
                if entry.device is not None:
                    self.lost[gpu := entry.member.partition("#")[0]] = entry
                    self.slowest.pop(gpu, None)
            case RollbackEntry() if self.condition in ENDED:
                self.reason += f"; it was then rolled back to iteration {entry.resume_step}"
            case WorkersReadyEntry():
                self.ready[entry.node] = tuple(entry.ready)
                self.degraded[entry.node] = tuple(entry.degraded or ())
                self.pods.pop(entry.node, None)
                self._update_lost(entry)
            case StragglerEntry() if entry.slowness > 1.0:
                self.slow[entry.device] = entry
            case StragglerEntry():
                self.slow.pop(entry.device, None)
                self.slowest.pop(entry.device, None)
            case TookOverEntry():
                # The new leader reports the remaining stragglers again.
                self.slow.clear()
                self.slow_user_code = None
            case DeviceSpeedsEntry():
                self.slowest = dict(entry.slowest)
            case AnomalyEntry(diagnosis=Diagnosis.TRANSIENT, action=Remedy.REDO):
                self.history.add_corrected(entry, self.injected)
            case HangEntry():
                self.hang = entry
            case UserCodeSlowEntry():
                self.slow_user_code = entry
            case UserCodeReturnedEntry():
                self.slow_user_code = None
            case SnapshotIntervalEntry():
                self.snapshot_interval = entry.steps
                self.snapshot_interval_cause = entry.cause
                self.local_copies = entry.local_copies or 0
            case SnapshotCostEntry():
                self.snapshot_cost = entry
                self.why_no_snapshots = None
                # The ranks may have disproved what the read of the script suspected.
                self.obstacles = self.obstacles and replace(self.obstacles, snapshots="")
            case OwnFilesEntry():
                self.why_no_snapshots = entry.own.why_no_snapshots or self.why_no_snapshots
                self.reset_state = entry.own.what_was_reset
            case NoSnapshotsEntry():
                self.snapshot_cost = None
                self.why_no_snapshots = entry.reason
            case ScriptErrorEntry():
                self.script_error = entry
            case UpdateAppliedEntry():
                self.update_problem = None
                self._best_level = Level.RESTARTS
            case UpdateSkippedEntry() | SettingsChangedEntry():
                self.update_problem = None
            case UpdateRefusedEntry():
                self.update_problem = f"refused: {entry.reason}"
            case UpdateRevertedEntry():
                self.update_problem = f"reverted: {entry.reason}"
            case ScaleRequestedEntry() | ScaleRevertedEntry():
                self.asked = entry if entry.wanted else None
            case DrainedEntry():
                self.ready.pop(entry.node, None)
            case GuestsRefusedEntry():
                self.why_no_guests = entry.reason
            case BansEntry():
                lifted = {ban.reason for ban in self.bans} - {ban.reason for ban in entry.bans}
                if self.why_no_guests in lifted:
                    self.why_no_guests = None
                self.bans = entry.bans
            case RetryEntry():
                self.retry = entry
                self.reason = str(entry)
            case ResumedEntry() if self.retry and entry.generation > self.retry.generation:
                self.retry = None
            case StillRunningEntry():
                self.retry = None
            case RecoveryCheckedEntry():
                self.checks[RecoveryKind(entry.kind)] = entry
            case WaitingForDevicesEntry():
                self.waits_until = at + entry.seconds
                self.reason = f"The job is waiting for GPUs: {entry.reason}"
            case GrowthPostponedEntry() if self.plan is not None:
                self.reason = f"{self.plan.reason}; {entry}"
            case NvlinkDomainEntry():
                self.domains[entry.node] = entry.domain
            case RanksKeptEntry():
                self.kept = entry
            case SpareWarmedEntry():
                self.warm_ups[entry.member] = entry
            case PodTroubleEntry():
                self.pods[entry.node] = entry.reason
            case QuarantinedEntry():
                self.quarantined[entry.device] = entry
            case QuarantineOverEntry():
                self.quarantined.pop(entry.device, None)
            case WallClockSetEntry():
                self.clock_skew = max(self.clock_skew, abs(entry.ahead_seconds))
            case UnknownEntry():
                self.unknown[entry.name] += 1

    def add_batch(self, batch: JournalEntry | Sequence[StepLine], now: float) -> None:
        """Add a journal entry or a list of step lines."""
        if isinstance(batch, JournalEntry):
            self.add(batch)
        else:
            for lines in self._last_hour.parts(batch, now):
                self._add_steps(lines)

    def return_to(self, line: StepLine | None) -> None:
        """Make `line` the latest again, after a rollback has discarded the steps that followed."""
        self.line = line
        self.step_seconds.cut(line["step"] + 1 if line else 0)
        if line:
            self.recent.add([line])
        else:
            self.recent = RecentSteps()

    def goodput_of_last_hour(self, now: float) -> float | None:
        """Return the goodput of the hour before `now`, or None if the job has ended."""
        if self.condition in ENDED:
            return None
        return goodput(self._last_hour.seconds(self.time_breakdown, now))

    def _start(self, entry: StartEntry | RestartEntry) -> None:
        """Reset the statistics that belong to one start of the job."""
        if entry.format > FORMAT:
            raise NewerJournal(
                f"The journal has format {entry.format}, but this version reads only formats up to "
                f"{FORMAT}. Install a newer everstep."
            )
        if isinstance(entry, StartEntry):
            self.job = entry.job or self.job
            reason = self.reason
        else:
            reason = "The job was restarted."
        self.loop = entry.loop or "everstep"
        self.update_problem = None
        self.script_error = self.why_no_guests = self.why_no_snapshots = None
        self.obstacles = Obstacles.at(entry)
        self._best_level = Level.RESTARTS
        self.checks = {}
        self.bans = ()
        self.retry = None
        self.workers = entry.workers or self.workers
        self.started_at = entry.at
        for known in (
            self.members,
            self.ready,
            self.degraded,
            self.quarantined,
            self.pods,
            self.injected,
            self.lost,
            self.domains,
            self.slow,
            self.slowest,
            self.warm_ups,
            self.history.hosts,
        ):
            known.clear()
        self.active = 0
        self.best_throughput = 0.0
        self.slow_user_code = None
        self.waits_until = 0.0
        self.replicas = self.asked = self.kept = None
        self._enter(Condition.STARTING, entry.at, reason, PHASES[0])

    def _update_lost(self, entry: WorkersReadyEntry) -> None:
        for member in entry.ready:
            device = member.partition("#")[0]
            cause = self.lost.get(device)
            # A late record of the agent may still list the worker that failed.
            if not (isinstance(cause, FailureEntry) and cause.member == member):
                self.lost.pop(device, None)
        self.lost |= dict.fromkeys(entry.absent or (), entry)

    def _enter(self, condition: Condition, at: float, reason: str, phase: str) -> None:
        self.condition = condition
        self.since = at
        self.reason = reason
        self.phase = phase

    def _adopt(self, plan: PlanEntry) -> None:
        self.plan = plan
        self.phase = "rebuilding"
        self.snapshot_interval = 1.0
        self.local_copies = 0
        self.snapshot_cost = None
        self.waits_until = 0.0
        self.why_no_guests = plan.why_no_guests or None
        self.replicas = plan.full_replicas or None
        if not self.members:
            self._first_replicas = self.replicas
        for slot, member in plan.slots.items():
            self.active += (member is not None) - (self.members.get(slot) is not None)
            self.members[slot] = member
            self.warm_ups.pop(member or "", None)
        if self.replicas:
            self.members = of_size(self.members, self.replicas)
        if self.replicas == self._first_replicas:
            self.has_spares = self.workers > len(self.members)
        uuids = {device: getattr(cause, "gpu", None) or None for device, cause in self.lost.items()}
        self.transitions.add_plan(plan, len(self.members), self.workers, uuids)

    def _add_steps(self, lines: Sequence[StepLine]) -> None:
        self.line = lines[-1]
        at = lines[-1]["at"]
        self.last_at = max(self.last_at, at)
        if self.plan is not None and self.line["generation"] == self.plan.generation:
            self.best_throughput = max(self.best_throughput, self.plan.throughput)
        self.time_breakdown.add_steps(lines)
        self.history.launch.add_step(at)
        self.recent.add(lines)
        self.step_seconds.extend(lines[0]["step"], [line.get("seconds") or 0.0 for line in lines])
        self.spikes.add_step(self.line)
        self._last_hour.note(self.time_breakdown, at)

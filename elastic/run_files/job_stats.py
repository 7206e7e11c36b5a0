"""What the entries of a run say of its job so far.

Pure. Journal and steps go in, entry by entry in the order of their times. Status, metrics and the
report all take what they show from here, so that no two of them disagree.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from everstep.elastic.protocol.journal.checkpoints import (
    CheckpointEntry,
    NoSnapshotsEntry,
    SnapshotIntervalEntry,
)
from everstep.elastic.protocol.journal.entry import FORMAT, JournalEntry, UnknownEntry
from everstep.elastic.protocol.journal.failures import (
    DeviceSpeedsEntry,
    FailureEntry,
    HangEntry,
    PodTroubleEntry,
    QuarantinedEntry,
    QuarantineOverEntry,
    StragglerEntry,
)
from everstep.elastic.protocol.journal.job import (
    FinishEntry,
    RestartEntry,
    StartEntry,
    TookOverEntry,
    WallClockSetEntry,
    WorkersReadyEntry,
)
from everstep.elastic.protocol.journal.recovery import (
    GuestsRefusedEntry,
    PhaseDoneEntry,
    PlanEntry,
    QuiesceEntry,
    ResumedEntry,
    RunningEntry,
    WaitingForDevicesEntry,
)
from everstep.elastic.protocol.journal.requests import (
    DrainedEntry,
    ScaleRequestedEntry,
    ScaleRevertedEntry,
    UpdateAppliedEntry,
)
from everstep.elastic.protocol.journal.training import (
    NonFiniteEntry,
    ScriptErrorEntry,
    UserCodeReturnedEntry,
    UserCodeSlowEntry,
)
from everstep.elastic.run_files.progress import RecentSteps
from everstep.elastic.run_files.time_breakdown import FULL, State, StepLine, TimeBreakdown

Told = FailureEntry | PlanEntry | ResumedEntry | RestartEntry | HangEntry
"""Entries that say what failed, and what became of it."""
KEPT = 256
"""How many of these are kept whole: the last ones."""
MINUTE, HOUR = 60.0, 3600.0


class NewerJournal(ValueError):
    """A journal was written by a newer version, in a format that this one cannot read."""


class Condition(StrEnum):
    """How a job is doing. The last ones are how it ended."""

    STARTING = "starting"
    STEPPING = "stepping"
    DEGRADED = "degraded"
    """It is training, and devices are missing."""
    RECOVERING = "recovering"
    WAITING_FOR_DATA = "waiting_for_data"
    RUNNING_CALLBACK = "running_callback"
    SILENT = "silent"
    """It should be training, and is not."""
    COMPLETED = "completed"
    SAVED = "saved"
    HALTED = "halted"
    FAILED = "failed"
    INTERRUPTED = "interrupted"
    RESUME_TO_DISAMBIGUATE = "resume_to_disambiguate"
    FAILED_ON_RESULT_VALIDATION = "failed_on_result_validation"


ENDED = tuple(Condition)[tuple(Condition).index(Condition.COMPLETED) :]
"""How a job may have ended."""
PHASES = ("starting", "quiescing", "rebuilding", "resharding", "resuming", "running", *ENDED)
"""Those of `elastic.controller.events.Phase`, and how a job may have ended."""
_AT_ITS_STEP = (ResumedEntry, NonFiniteEntry)
"""Entries that have the time of their step, which Megatron's loop reports steps later."""
_NEXT_PHASE = {"rebuild": "resharding", "reshard": "resuming"}


def of_size(members: Mapping[str, str | None], replicas: int) -> dict[str, str | None]:
    """The workers by slot of a job with so many replicas. Those that it had at a larger size are
    not vacant."""
    numbers = {place: int(place.split()[1]) for place in members}
    active = {numbers[place] for place, member in members.items() if member}
    kept = set(sorted(set(numbers.values()), key=lambda n: (n not in active, n))[:replicas])
    return {place: member for place, member in members.items() if numbers[place] in kept}


@dataclass(slots=True)
class JobStats:
    """The figures of one run.

    `plan` is the newest one, `line` that of the newest committed step; None before the first.
    `saved` has the entry of the newest checkpoint by tier. `workers` is their number when all
    devices are there. `members` are workers by slot, None in a vacant one, of which `active` have a
    worker; `ready` are workers by node. `quarantined` are the devices that are left out now. `pods`
    says why nodes have no agent. `told` are the last entries of which `elastic.run_files.summary`
    makes failures. `unknown` counts entries of which this version knows nothing.
    """

    job: str = ""
    loop: str = "everstep"
    condition: Condition = Condition.STARTING
    since: float = 0.0
    reason: str = "its workers start"
    phase: str = PHASES[0]
    started_at: float = 0.0
    """When the job was started last."""
    time_breakdown: TimeBreakdown = field(default_factory=TimeBreakdown)
    recent: RecentSteps = field(default_factory=RecentSteps)
    plan: PlanEntry | None = None
    line: StepLine | None = None
    saved: dict[str, CheckpointEntry] = field(default_factory=dict)
    last_at: float = 0.0
    workers: int = 0
    members: dict[str, str | None] = field(default_factory=dict)
    active: int = 0
    ready: dict[int, tuple[str, ...]] = field(default_factory=dict)
    quarantined: dict[str, QuarantinedEntry] = field(default_factory=dict)
    pods: dict[int, str] = field(default_factory=dict)
    told: deque[Told] = field(default_factory=lambda: deque(maxlen=KEPT))
    slow: dict[str, StragglerEntry] = field(default_factory=dict)
    """The newest entry of each straggler."""
    slowest: dict[str, float] = field(default_factory=dict)
    """The newest ranking of devices, with their slowness."""
    hang: HangEntry | None = None
    slow_user_code: UserCodeSlowEntry | None = None
    """The entry of a wait for data, or of a slow callback, that is under way."""
    snapshot_interval: float = 1.0
    """Under Megatron's loop, a snapshot is taken every so many steps."""
    why_no_snapshots: str | None = None
    """Why none is taken at all, if that is so since the job was started last."""
    script_error: ScriptErrorEntry | None = None
    """The newest one since the job was started last."""
    why_no_guests: str | None = None
    """Why damaged replicas are dropped under Megatron's loop; None: they may run as guests."""
    updated: Mapping[str, Any] = field(default_factory=dict)
    """The settings that `everstep update` has changed, by their dotted names."""
    replicas: int | None = None
    """The job's present size, unless that is both its first and its largest."""
    asked: ScaleRequestedEntry | ScaleRevertedEntry | None = None
    """The entry of the request for a size that holds, if there is one."""
    has_spares: bool = False
    """Whether the job was started with more devices than it has slots at its first size."""
    waits_until: float = 0.0
    """Until when the job waits for devices, if it does."""
    unknown: Counter[str] = field(default_factory=Counter)
    clock_skew: float = 0.0
    """Seconds by which times went back from one entry to the next, or a wall clock was set, at
    most."""
    _first_replicas: int | None = None
    _journal_at: float = 0.0
    _hour: deque[tuple[float, dict[State, float]]] = field(default_factory=deque)

    def add(self, entry: JournalEntry | StepLine) -> None:
        """Take an entry of the journal, or a line of steps, into account. Raises NewerJournal."""
        if not isinstance(entry, JournalEntry):
            self._add_steps((entry,))
            return
        at = entry.at
        self.last_at = max(self.last_at, at)
        self.time_breakdown.add(entry)
        if self.loop == "everstep" or not isinstance(entry, _AT_ITS_STEP):
            self.clock_skew = max(self.clock_skew, self._journal_at - at)
            self._journal_at = at
        if isinstance(entry, Told):
            self.told.append(entry)
        match entry:
            case StartEntry() | RestartEntry():
                self._start(entry)
            case QuiesceEntry():
                self._enter(Condition.RECOVERING, at, entry.reason, "quiescing")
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
            case FailureEntry() if entry.member is not None:
                # The record of a lost node is gone, and says no more who is ready there.
                node = int(entry.member.partition("/")[0].removeprefix("node"))
                ready = self.ready.get(node, ())
                self.ready[node] = tuple(each for each in ready if each != entry.member)
            case CheckpointEntry():
                self.saved[entry.tier] = entry
            case WorkersReadyEntry():
                self.ready[entry.node] = tuple(entry.ready)
                self.pods.pop(entry.node, None)
            case StragglerEntry() if entry.slowness > 1.0:
                self.slow[entry.device] = entry
            case StragglerEntry():
                self.slow.pop(entry.device, None)
                self.slowest.pop(entry.device, None)
            case TookOverEntry():
                # The new leader reports again what is still slow.
                self.slow.clear()
                self.slow_user_code = None
            case DeviceSpeedsEntry():
                self.slowest = dict(entry.slowest)
            case HangEntry():
                self.hang = entry
            case UserCodeSlowEntry():
                self.slow_user_code = entry
            case UserCodeReturnedEntry():
                self.slow_user_code = None
            case SnapshotIntervalEntry():
                self.snapshot_interval = entry.steps
            case NoSnapshotsEntry():
                self.why_no_snapshots = entry.reason
            case ScriptErrorEntry():
                self.script_error = entry
            case UpdateAppliedEntry():
                self.updated = entry.settings
            case ScaleRequestedEntry() | ScaleRevertedEntry():
                self.asked = entry if entry.wanted else None
            case DrainedEntry():
                self.ready.pop(entry.node, None)
            case GuestsRefusedEntry():
                self.why_no_guests = entry.reason
            case WaitingForDevicesEntry():
                self.waits_until = at + entry.seconds
                self.reason = f"it waits for GPUs: {entry.reason}"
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
        """`add` each of a batch of `RunReader.batches`; at once if it is older than an hour."""
        if isinstance(batch, JournalEntry):
            self.add(batch)
        elif batch[-1]["at"] < now - HOUR:
            self._add_steps(batch)
        else:
            for line in batch:
                self._add_steps((line,))

    def seconds_of_last_hour(self, now: float) -> dict[State, float]:
        """Seconds in each state since an hour before `now`, or since the launch."""
        before = dict.fromkeys(State, 0.0)
        begun = now - HOUR
        if self._hour and self._hour[0][0] <= begun + MINUTE:
            _, before = min(self._hour, key=lambda each: abs(each[0] - begun))
        return {
            state: each - before[state] for state, each in self.time_breakdown.seconds(now).items()
        }

    def _start(self, entry: StartEntry | RestartEntry) -> None:
        """The job begins, or begins again with other processes."""
        if entry.format > FORMAT:
            raise NewerJournal(
                f"the journal has format {entry.format}, and this version reads up to "
                f"{FORMAT}; install a newer everstep"
            )
        if isinstance(entry, StartEntry):
            self.job, self.updated, reason = entry.job or self.job, {}, self.reason
        else:
            self.updated, reason = (entry.update or {}).get("settings", {}), "it was started again"
        self.loop = entry.loop or "everstep"
        self.script_error = self.why_no_guests = self.why_no_snapshots = None
        self.workers = entry.workers or self.workers
        self.started_at = entry.at
        for known in (
            self.members,
            self.ready,
            self.quarantined,
            self.pods,
            self.slow,
            self.slowest,
        ):
            known.clear()
        self.active, self.slow_user_code = 0, None
        self.replicas = self.asked = None
        self._enter(Condition.STARTING, entry.at, reason, PHASES[0])

    def _enter(self, condition: Condition, at: float, reason: str, phase: str) -> None:
        self.condition, self.since, self.reason, self.phase = condition, at, reason, phase

    def _adopt(self, plan: PlanEntry) -> None:
        self.plan, self.phase = plan, "rebuilding"
        self.snapshot_interval, self.waits_until = 1.0, 0.0
        self.why_no_guests = plan.why_no_guests or None
        self.replicas = plan.full_replicas or None
        if not self.members:
            self._first_replicas = self.replicas
        for place, member in plan.slots.items():
            self.active += (member is not None) - (self.members.get(place) is not None)
            self.members[place] = member
        if self.replicas:
            self.members = of_size(self.members, self.replicas)
        if self.replicas == self._first_replicas:
            self.has_spares = self.workers > len(self.members)

    def _add_steps(self, lines: Sequence[StepLine]) -> None:
        """Take steps into account, and keep the accounts of each minute of the last hour."""
        self.line, at = lines[-1], lines[-1]["at"]
        self.last_at = max(self.last_at, at)
        self.time_breakdown.add_steps(lines)
        self.recent.add(lines)
        if self._hour and at - self._hour[-1][0] < MINUTE:
            return
        self._hour.append((at, self.time_breakdown.seconds(at)))
        while len(self._hour) > 1 and self._hour[1][0] <= at - HOUR:
            self._hour.popleft()

"""What the entries of a run say of its job so far.

Pure. Journal and steps go in, entry by entry in the order of their times. Status, metrics and the
report all take what they show from here, so that no two of them disagree.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from everstep.elastic.run_files.progress import RecentSteps
from everstep.elastic.run_files.time_breakdown import FULL, Entry, State, TimeBreakdown

FORMAT = 1
"""Version of the journal's entries: that which is written, and the newest that can be read."""
TOLD = ("failure", "plan", "resumed", "restart", "hang")
"""Entries that say what failed, and what became of it."""
KEPT = 256
"""How many of these are kept whole: the last ones."""
MINUTE, HOUR = 60.0, 3600.0

_NAMES = """
    anomaly checkpoint checkpoint_alarm checkpoint_given_up checkpoint_interval
    checkpoint_location_fails checkpoint_refused checkpoint_skipped connection_lost damaged_file
    disks_awaited drain_requested drain_waits drained failure fault_injected fault_not_injected
    fault_refused files_written_late finish fork_server_lost fork_server_ready groups_not_kept
    halt last_checkpoint_awaited late_start non_finite phase_done plan pod_trouble probe
    quarantine_over quarantined quiesce replicas_differ restart restored resumed rollback
    running runs_compared signs_dropped stalled start store_outage taken_back took_over
    wall_clock_set workers_ready device_speeds hang straggler calibrated
    fault_healed profile
    callback_output user_code_returned user_code_slow
    replacement_awaited script_error snapshot_damaged snapshot_interval snapshot_not_written
    snapshot_written steps_corrupt waiting_for_devices guests_refused no_snapshots
    update_requested update_checked update_applied update_reverted update_refused update_skipped
    scale_requested scale_refused scale_reverted scaled
"""
EVENTS = frozenset(_NAMES.split())
"""What a journal of this version may tell of."""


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
_AT_ITS_STEP = ("resumed", "non_finite")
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
    plan: Entry | None = None
    line: Entry | None = None
    saved: dict[str, Entry] = field(default_factory=dict)
    last_at: float = 0.0
    workers: int = 0
    members: dict[str, str | None] = field(default_factory=dict)
    active: int = 0
    ready: dict[int, tuple[str, ...]] = field(default_factory=dict)
    quarantined: dict[str, Entry] = field(default_factory=dict)
    pods: dict[int, str] = field(default_factory=dict)
    told: deque[Entry] = field(default_factory=lambda: deque(maxlen=KEPT))
    slow: dict[str, Entry] = field(default_factory=dict)
    """The newest entry of each straggler."""
    slowest: dict[str, float] = field(default_factory=dict)
    """The newest ranking of devices, with their slowness."""
    hang: Entry | None = None
    slow_user_code: Entry | None = None
    """The entry of a wait for data, or of a slow callback, that is under way."""
    snapshot_interval: float = 1.0
    """Under Megatron's loop, a snapshot is taken every so many steps."""
    why_no_snapshots: str | None = None
    """Why none is taken at all, if that is so since the job was started last."""
    script_error: Entry | None = None
    """The newest one since the job was started last."""
    why_no_guests: str | None = None
    """Why damaged replicas are dropped under Megatron's loop; None: they may run as guests."""
    updated: Entry = field(default_factory=dict)
    """The settings that `everstep update` has changed, by their dotted names."""
    replicas: int | None = None
    """The job's present size, unless that is both its first and its largest."""
    asked: Entry | None = None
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

    def add(self, event: str, fields: Entry) -> None:
        """Take an entry into account: one of the journal, or a line of steps, as ``step``.

        Raises NewerJournal.
        """
        if event == "step":
            self._add_steps((fields,))
            return
        at: float = fields["at"]
        self.last_at = max(self.last_at, at)
        self.time_breakdown.add(event, fields)
        if self.loop == "everstep" or event not in _AT_ITS_STEP:
            self.clock_skew = max(self.clock_skew, self._journal_at - at)
            self._journal_at = at
        if event in TOLD:
            self.told.append(fields)
        match event:
            case "start" | "restart":
                self._start(event, fields)
            case "quiesce":
                self._enter(Condition.RECOVERING, at, fields["reason"], "quiescing")
            case "plan":
                self._adopt(fields)
            case "phase_done":
                self.phase = _NEXT_PHASE.get(fields["phase"], self.phase)
            case "running" if self.plan is not None:
                is_whole = self.plan.get("throughput", 1.0) >= FULL
                condition = Condition.STEPPING if is_whole else Condition.DEGRADED
                self._enter(condition, at, self.plan["reason"], "running")
            case "finish":
                outcome = Condition(fields["outcome"])
                self._enter(outcome, at, fields["reason"], outcome)
            case "failure" if fields["member"] is not None:
                # The record of a lost node is gone, and says no more who is ready there.
                node = int(fields["member"].partition("/")[0].removeprefix("node"))
                ready = self.ready.get(node, ())
                self.ready[node] = tuple(each for each in ready if each != fields["member"])
            case "checkpoint":
                self.saved[fields.get("tier", "shared")] = fields
            case "workers_ready":
                self.ready[fields["node"]] = tuple(fields["ready"])
                self.pods.pop(fields["node"], None)
            case "straggler" if fields["slowness"] > 1.0:
                self.slow[fields["device"]] = fields
            case "straggler":
                self.slow.pop(fields["device"], None)
                self.slowest.pop(fields["device"], None)
            case "took_over":
                # The new leader reports again what is still slow.
                self.slow.clear()
                self.slow_user_code = None
            case "device_speeds":
                self.slowest = dict(fields["slowest"])
            case "hang":
                self.hang = fields
            case "user_code_slow":
                self.slow_user_code = fields
            case "user_code_returned":
                self.slow_user_code = None
            case "snapshot_interval":
                self.snapshot_interval = fields["steps"]
            case "no_snapshots":
                self.why_no_snapshots = fields["reason"]
            case "script_error":
                self.script_error = fields
            case "update_applied":
                self.updated = fields["settings"]
            case "scale_requested" | "scale_reverted":
                self.asked = fields if fields["wanted"] else None
            case "drained":
                self.ready.pop(fields["node"], None)
            case "guests_refused":
                self.why_no_guests = fields["reason"]
            case "waiting_for_devices":
                self.waits_until = at + fields["seconds"]
                self.reason = f"it waits for GPUs: {fields['reason']}"
            case "pod_trouble":
                self.pods[fields["node"]] = fields["reason"]
            case "quarantined":
                self.quarantined[fields["device"]] = fields
            case "quarantine_over":
                self.quarantined.pop(fields["device"], None)
            case "wall_clock_set":
                self.clock_skew = max(self.clock_skew, abs(fields["ahead_seconds"]))
            case _ if event not in EVENTS:
                self.unknown[event] += 1

    def add_batch(self, event: str, batch: Sequence[Entry], now: float) -> None:
        """`add` each of a batch of `RunReader.batches`; at once if it is older than an hour."""
        if event == "step" and batch[-1]["at"] < now - HOUR:
            self._add_steps(batch)
        else:
            for fields in batch:
                self.add(event, fields)

    def seconds_of_last_hour(self, now: float) -> dict[State, float]:
        """Seconds in each state since an hour before `now`, or since the launch."""
        before = dict.fromkeys(State, 0.0)
        begun = now - HOUR
        if self._hour and self._hour[0][0] <= begun + MINUTE:
            _, before = min(self._hour, key=lambda each: abs(each[0] - begun))
        return {
            state: each - before[state] for state, each in self.time_breakdown.seconds(now).items()
        }

    def _start(self, event: str, fields: Entry) -> None:
        """The job begins, or begins again with other processes."""
        if (written := fields.get("format", FORMAT)) > FORMAT:
            raise NewerJournal(
                f"the journal has format {written}, and this version reads up to {FORMAT}; install "
                "a newer everstep"
            )
        self.job = fields.get("job", self.job)
        self.loop = fields.get("loop", "everstep")
        self.script_error = self.why_no_guests = self.why_no_snapshots = None
        self.updated = fields.get("update", {}).get("settings", {})
        self.workers = fields.get("workers", self.workers)
        self.started_at = fields["at"]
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
        reason = "it was started again" if event == "restart" else self.reason
        self._enter(Condition.STARTING, fields["at"], reason, PHASES[0])

    def _enter(self, condition: Condition, at: float, reason: str, phase: str) -> None:
        self.condition, self.since, self.reason, self.phase = condition, at, reason, phase

    def _adopt(self, plan: Entry) -> None:
        self.plan, self.phase = plan, "rebuilding"
        self.snapshot_interval, self.waits_until = 1.0, 0.0
        self.why_no_guests = plan.get("why_no_guests")
        self.replicas = plan.get("full_replicas")
        if not self.members:
            self._first_replicas = self.replicas
        for place, member in plan["slots"].items():
            self.active += (member is not None) - (self.members.get(place) is not None)
            self.members[place] = member
        if self.replicas:
            self.members = of_size(self.members, self.replicas)
        if self.replicas == self._first_replicas:
            self.has_spares = self.workers > len(self.members)

    def _add_steps(self, lines: Sequence[Entry]) -> None:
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

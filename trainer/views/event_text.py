"""The log lines that tell a job's journal, in Megatron's iterations."""

from __future__ import annotations

from msgspec.structs import asdict

from everstep.elastic.planning.explain import explaining_guests, note_on_guests
from everstep.elastic.planning.protection import Obstacles
from everstep.elastic.protocol.anomalies import Diagnosis, Remedy
from everstep.elastic.protocol.attempts import ErrorKind
from everstep.elastic.protocol.bans import Source
from everstep.elastic.protocol.journal.checkpoints import (
    CheckpointAlarmEntry,
    CheckpointLocationFailsEntry,
    CheckpointRefusedEntry,
    CheckpointUnreadableEntry,
    NoSnapshotsEntry,
    OwnFilesEntry,
    SnapshotDamagedEntry,
    SnapshotIntervalEntry,
    SnapshotNotWrittenEntry,
    SnapshotRequestedEntry,
    SnapshotWrittenEntry,
)
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import (
    AttemptFailedEntry,
    BansEntry,
    BurnInIgnoredEntry,
    ConnectionLostEntry,
    FailureEntry,
    FaultHealedEntry,
    FaultNotInjectedEntry,
    FaultRefusedEntry,
    ForkServerLostEntry,
    ForkServerReadyEntry,
    HangEntry,
    PairTestEntry,
    PairTestStartedEntry,
    PodTroubleEntry,
    QuarantinedEntry,
    QuarantineOverEntry,
    RetryEntry,
    SnapshotNotLoadedEntry,
    StalledEntry,
    StorageAnswersEntry,
    StorageHangsEntry,
    StragglerEntry,
)
from everstep.elastic.protocol.journal.job import (
    AgentsSilentEntry,
    CommandSilentEntry,
    ControllerErrorEntry,
    DamagedFileEntry,
    FilesWrittenLateEntry,
    LateStartEntry,
    NotifyFailedEntry,
    RestartEntry,
    ResumeArgumentsEntry,
    ResumeInDoubtEntry,
    SnapshotAwaitedEntry,
    StartEntry,
    WallClockSetEntry,
    WorkersReadyEntry,
)
from everstep.elastic.protocol.journal.notices import FilesWaitNotice, LauncherNotice
from everstep.elastic.protocol.journal.recovery import (
    GrowthPostponedEntry,
    GuestsRefusedEntry,
    InPlaceFailedEntry,
    PlanEntry,
    RanksKeptEntry,
    RecoveryCheckedEntry,
    ReplacementAwaitedEntry,
    RestoredEntry,
    RunningEntry,
    SpareWarmedEntry,
    TakenBackEntry,
    WaitingForDevicesEntry,
)
from everstep.elastic.protocol.journal.requests import (
    DrainedEntry,
    DrainRequestedEntry,
    DrainWaitsEntry,
    ScaledEntry,
    ScaleRefusedEntry,
    ScaleRequestedEntry,
    ScaleRevertedEntry,
    UserRequestEntry,
)
from everstep.elastic.protocol.journal.training import (
    AnomalyEntry,
    CheckOffEntry,
    ErrorsKeptEntry,
    GpuProvenEntry,
    NonFiniteEntry,
    ProofEntry,
    ScriptErrorEntry,
    UserCodeSlowEntry,
)
from everstep.elastic.protocol.recovery_checks import CheckOutcome
from everstep.elastic.run_files.incident_history import IncidentHistory, Sign
from everstep.elastic.run_files.spike_history import SPIKES
from everstep.health.formatting import counted, gist, step_name, with_period
from everstep.trainer.config.checkpoint_flags import TRAINS_NOTHING
from everstep.trainer.views.progress_text import (
    no_guests,
    no_snapshots,
    own_files,
    size_asked,
    size_reached,
    why_snapshots_are_rare,
)
from everstep.trainer.views.recoveries_text import what_was_kept
from everstep.trainer.views.spikes_text import doubtful_steps_of, spike_of
from everstep.trainer.views.update_text import sentence_of

AVERAGED_LOSS = (
    "With a --log-interval above 1, or before version 0.21, Megatron averages its next logged "
    "losses from iteration {first} on, so they may differ from earlier lines for the same "
    "iterations. steps.jsonl has each iteration's own loss."
)
SENTENCES: dict[type[JournalEntry], str] = {
    ControllerErrorEntry: (
        "The controller ({controller}) failed and starts again, while healthy ranks train on: "
        "{error}"
    ),
    ForkServerLostEntry: (
        "The fork server of node{node} exited ({reason}). Running workers continue, but the node "
        "cannot start workers until a new fork server is ready"
    ),
    ForkServerReadyEntry: "node{node} can start workers again",
    ScaleRefusedEntry: "A request to scale the job was refused: {reason}",
    ScaleRevertedEntry: "The job returns to its previous size of {wanted}: {reason}",
    ResumeArgumentsEntry: "The command gets `{arguments}` in order to resume",
    ResumeInDoubtEntry: "WARNING: {reason}",
    CommandSilentEntry: (
        "WARNING: No rank has printed anything for {seconds:g} s, so the command may hang. Set "
        "health.silence_timeout_seconds to have such a command restarted"
    ),
    StorageHangsEntry: "WARNING: {reason}",
    StorageAnswersEntry: "No node waits for storage anymore, after {seconds:.0f} s",
    BurnInIgnoredEntry: (
        "WARNING: Every GPU failed the burn-in ({reason}). The test itself is probably wrong, so "
        "the job trains without it. Please report this with the output of `everstep health check`"
    ),
    CheckOffEntry: "WARNING: The check of {kind}s is switched off and blames no GPU: {reason}",
    LateStartEntry: "The job starts late: {reason}",
    DrainedEntry: "node{node} is drained and can be removed",
    PodTroubleEntry: "node{node} has no agent. The status of its pod is: {reason}",
    QuarantinedEntry: "Quarantine: {reason}",
    QuarantineOverEntry: "{device} is released from quarantine",
    StragglerEntry: "{reason}",
    UserCodeSlowEntry: "WARNING: {reason}",
    NonFiniteEntry: (
        "The loss or the gradients of {step} are not finite, so the update was skipped"
    ),
    FilesWaitNotice: (
        "The run's files cannot be written. Training continues, and {lines} lines are buffered "
        "in memory. The error is: {problem}"
    ),
    NotifyFailedEntry: "WARNING: notify.command failed for {about}: {problem}",
    DamagedFileEntry: "Damaged content in the run's files is ignored: {problem}",
    SnapshotDamagedEntry: (
        "node{node} has a damaged copy of rank {rank}'s snapshot of {step}. The copy is not used"
    ),
    SnapshotRequestedEntry: "A snapshot is taken after this iteration, because {reason}",
    SnapshotWrittenEntry: "The snapshot of {step} is saved in {folder}",
    SnapshotNotWrittenEntry: "The snapshot of {step} cannot be saved in {folder}: {reason}",
    AgentsSilentEntry: (
        "{silent} of {asked} agents are alive but do not answer. The job waits up to "
        "{seconds:.0f} s for them. Check etcd, the leading controller and the file system."
    ),
    SnapshotAwaitedEntry: (
        "The job is waiting up to {seconds:.0f} s for nodes that hold the snapshot of {step}."
    ),
    WaitingForDevicesEntry: "The job is waiting up to {seconds:.0f} s for GPUs: {reason}",
    FaultHealedEntry: "Injected fault {fault} is healed",
    FaultNotInjectedEntry: "Fault {fault} never fired, because no worker was at its target in time",
    FaultRefusedEntry: (
        "Fault {fault} ({component}) was injected through the store. It is refused, because the "
        "job was not started with this fault"
    ),
}
"""The templates of log lines that need only a journal entry's fields. `describe` adds the period.
"""


class Narrator:
    """Turns a job's journal entries, given in order, into log lines.

    An incident gets a line when it happens, and its whole record once its cost is known.
    `sees_steps` is false for a job whose command is only restarted.
    """

    def __init__(self, *, sees_steps: bool = True) -> None:
        self._sees_steps = sees_steps
        self.history = IncidentHistory(sees_steps=sees_steps)
        self._headline = ""
        # The diagnosis of the present plan's hang, which later entries repeat.
        self._hang = ""
        self._plan: PlanEntry | None = None
        self._explained_step = -1
        self._has_named_guest = False

    def tell(self, entry: JournalEntry) -> str | None:
        """Return the lines for the next entry, or None if it has none."""
        lines = [f"Incident: {incident}" for incident in self.history.add(entry)]
        own = self._of_sign(entry) if isinstance(entry, Sign) else describe(entry)
        if isinstance(entry, PlanEntry):
            self._plan = entry
            self._hang = ""
        elif isinstance(entry, RunningEntry) and (note := self._note_on_losses()):
            own = f"{own} {note}"
        if own and not self._has_named_guest and note_on_guests(own):
            self._has_named_guest = True
            own = explaining_guests(own)
        return "\n".join(filter(None, (own, *lines))) or None

    def _note_on_losses(self) -> str | None:
        """Explain Megatron's log if the plan repeats iterations, once for a series of attempts."""
        plan = self._plan
        if not self._sees_steps or plan is None or not (plan.redone or plan.lost_steps):
            return None
        is_new = plan.resume_step != self._explained_step
        self._explained_step = plan.resume_step
        return AVERAGED_LOSS.format(first=plan.resume_step + 1) if is_new else None

    def _of_sign(self, sign: Sign) -> str | None:
        headline = self.history.alone(sign).headline
        match sign:
            case HangEntry():
                self._hang = sign.reason
            case StalledEntry() if self._hang and sign.reason.endswith(f"; {self._hang}"):
                return f"The deadline has passed: {sign.reason.removesuffix(f'; {self._hang}')}."
            case FailureEntry() if self._hang and sign.evidence == self._hang:
                return f"The process on {sign.device} was killed because it hung."
            case ScriptErrorEntry() if self._sees_steps:
                return f"{headline}\n{sign.traceback}"
            case CheckpointUnreadableEntry():
                return f"{headline} The job keeps trying for {sign.seconds:.0f} s."
            case AttemptFailedEntry() if self._sees_steps or sign.kind != ErrorKind.HANG:
                return None  # Another entry has told of its error.
        # A lost node has an entry for each of its GPUs.
        is_new = headline != self._headline
        self._headline = headline
        return headline if is_new else None


def describe(entry: JournalEntry) -> str | None:
    """Return the log line for a journal entry, or None if it has none or is about an incident.

    The end of the job has no line here, because the command prints it after the view has closed.
    """
    if isinstance(entry, LauncherNotice):
        return entry.says
    text = (
        _of_plans(entry)
        or _of_recoveries(entry)
        or _of_saved_state(entry)
        or _of_anomalies(entry)
        or _of_requests(entry)
        or _of_processes(entry)
        or _from_template(entry)
    )
    return with_period(text) if text else sentence_of(entry)


def _from_template(entry: JournalEntry) -> str:
    fields = asdict(entry)
    if isinstance(step := fields.get("step"), int):
        fields["step"] = step_name(step)
    return SENTENCES.get(type(entry), "").format(**fields)


def _of_plans(entry: JournalEntry) -> str | None:
    match entry:
        case PlanEntry():
            return f"Plan: {entry.reason}"
        case RunningEntry():
            return "All ranks are running"
        case TakenBackEntry() if entry.steps:
            steps = counted(entry.steps, "committed iteration")
            # As in `--to` and in Megatron's checkpoints, it is the last iteration that is kept.
            target = f"iteration {entry.step}" if entry.step else "the start"
            return f"The job rolls back to {target}, which undoes {steps}"
    return None


def _of_recoveries(entry: JournalEntry) -> str | None:
    match entry:
        case RecoveryCheckedEntry():
            is_bad = entry.outcome in (
                CheckOutcome.MISMATCH,
                CheckOutcome.RETRIED,
                CheckOutcome.OLD_RESULT_SUSPECT,
            )
            return f"{'WARNING: ' if is_bad else ''}The{str(entry).removeprefix('the')}"
        case GuestsRefusedEntry():
            return f"From now on, {no_guests(entry.reason)}"
        case ReplacementAwaitedEntry():
            devices = ", ".join(entry.devices)
            return f"The job is waiting up to {entry.seconds:.0f} s for new workers on {devices}"
        case RanksKeptEntry() if entry.kept_ranks:
            return f"The recovery kept {what_was_kept(entry)}"
        case PairTestStartedEntry() | PairTestEntry():
            return str(entry)
        case RetryEntry() | SnapshotNotLoadedEntry():
            return f"WARNING: {entry}"
        case BansEntry():
            used = (
                ban for ban in entry.bans if ban.is_in_use and ban.source is Source.WRONG_RESULTS
            )
            return ". ".join(f"WARNING: The job needs {it.what} despite {it.reason}" for it in used)
        case InPlaceFailedEntry():
            return f"WARNING: The{str(entry).removeprefix('the')}"
        case SpareWarmedEntry() if entry.why_not:
            return str(entry)
        case GrowthPostponedEntry():
            return str(entry)
    return None


def _of_saved_state(entry: JournalEntry) -> str | None:
    match entry:
        case CheckpointRefusedEntry():
            what = "The snapshot on disk" if entry.tier == "local" else "The checkpoint"
            return f"{what} of iteration {entry.step + 1} cannot be loaded: {entry.reason}"
        case RestoredEntry():
            source = f"from {entry.checkpoint}" if entry.checkpoint else "as the script's flags say"
            return f"Training resumes after iteration {entry.step}, {source}"
        case SnapshotIntervalEntry(avoided_overhead=float(overhead)):
            return _more_work_at_risk(entry.steps, overhead)
        case SnapshotIntervalEntry() if entry.steps > 1:
            why = why_snapshots_are_rare(entry.cause)
            local = ". The others get a local copy" if entry.local_copies else ""
            return f"A snapshot is taken every {entry.steps:g} iterations, {why}{local}"
        case SnapshotIntervalEntry():
            return "A snapshot is taken after every iteration again"
        case OwnFilesEntry():
            return own_files(entry.own)
        case NoSnapshotsEntry() if entry.reason != TRAINS_NOTHING:
            return f"WARNING: {no_snapshots(entry.reason, entry.saves)}"
        case CheckpointAlarmEntry():
            return (
                f"NO CHECKPOINT: {entry.failures} saves in a row failed. "
                f"Training continues. The error is: {gist(entry.reason)}"
            )
        case CheckpointLocationFailsEntry():
            return f"The checkpoint storage has a problem: {gist(entry.problem)}"
    return None


def _of_anomalies(entry: JournalEntry) -> str | None:
    match entry:
        case ProofEntry():
            return f"WARNING: GPU {entry.device} has computed wrongly: {entry.finding}"
        case GpuProvenEntry():
            fate = "stays until another can replace it" if entry.stays else "is removed"
            doubt = f"It may have spoiled {doubtful_steps_of(entry)}"
            return f"WARNING: GPU {entry.device} is faulty, and {fate}. {doubt}"
        case ErrorsKeptEntry():
            return (
                f"WARNING: GPU {entry.device} was first proven wrong in {step_name(entry.step)}. "
                "The job has no earlier state to return to, and keeps its weights"
            )
        case AnomalyEntry(diagnosis=Diagnosis.TRANSIENT, action=Remedy.REDO):
            return f"WARNING: Transient error: {spike_of(entry)}"
        case AnomalyEntry(action=Remedy.CONTINUE) if entry.kind in SPIKES:
            return f"WARNING: Spike: {spike_of(entry)}"
    return None


def _of_requests(entry: JournalEntry) -> str | None:
    match entry:
        case UserRequestEntry():
            return f"User {entry.user} has run `everstep {entry.command}`"
        case ScaleRequestedEntry():
            return size_asked(entry.wanted, entry.reason)
        case ScaledEntry():
            return size_reached(entry)
        case DrainRequestedEntry():
            if not entry.reason:
                return f"The drain of node{entry.node} is canceled"
            return f"Draining node{entry.node}: {entry.reason}"
        case DrainWaitsEntry():
            nodes = ", ".join(f"node{node}" for node in entry.nodes)
            return (
                f"The drain waits, because the job cannot continue without {nodes}: {entry.reason}"
            )
    return None


def _of_processes(entry: JournalEntry) -> str | None:
    match entry:
        case StartEntry() | RestartEntry():
            workers = counted(entry.workers, "worker")
            level = f".\n{found.protection}" if (found := Obstacles.at(entry)) else ""
            return f"Starting {workers}. Importing torch takes a few seconds{level}"
        case WorkersReadyEntry() if entry.absent and not entry.ready:
            return f"WARNING: node{entry.node} has no GPU for {', '.join(entry.absent)}"
        case ConnectionLostEntry():
            return f"{entry.member} lost a connection: {gist(entry.detail)}"
        case WallClockSetEntry():
            ahead = entry.ahead_seconds
            side = "ahead of" if ahead > 0 else "behind"
            return f"The system clock was changed, and is {abs(ahead):.0f} s {side} the job's clock"
        case FilesWrittenLateEntry():
            dropped = entry.dropped_steps + entry.dropped_entries
            lost = f". The buffer was full, so {dropped} lines were lost" if dropped else ""
            return f"The run's files can be written again after {entry.seconds:.0f} s{lost}"
    return None


def _more_work_at_risk(interval: float, avoided_overhead: float) -> str:
    # The margin covers the noise in the measured cost.
    limit = round(1.25 * avoided_overhead, 4)
    return (
        f"A snapshot is taken every {interval:g} iterations, so a failure may repeat up to ten "
        f"minutes of training. Aiming for two would slow the job by {avoided_overhead:.1%}. "
        f"Set megatron.max_snapshot_overhead={limit if limit < 1 else 'null'} if you prefer that"
    )

"""The output of a running job: a live panel on a terminal, and log lines elsewhere.

Both listen to the journal, and also show the launcher's notices from before the journal exists.
Each writes in its own thread, so a slow reader, such as a pager or a terminal paused with Ctrl-S,
delays only the output and never the job.
"""

from __future__ import annotations

import contextlib
import queue
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from itertools import product

from msgspec.structs import asdict
from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.live import Live
from rich.panel import Panel
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from everstep.elastic.checkpoint.manifest import Tier
from everstep.elastic.config.cluster import ParallelConfig
from everstep.elastic.planning.explain import few
from everstep.elastic.planning.protection import Obstacles
from everstep.elastic.protocol.anomalies import AnomalyKind, Remedy
from everstep.elastic.protocol.attempts import ErrorKind
from everstep.elastic.protocol.bans import Source
from everstep.elastic.protocol.journal.checkpoints import (
    CheckpointAlarmEntry,
    CheckpointEntry,
    CheckpointLocationFailsEntry,
    CheckpointRefusedEntry,
    CheckpointUnreadableEntry,
    NoSnapshotsEntry,
    SnapshotCostEntry,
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
    ConnectionLostEntry,
    FailureEntry,
    FaultHealedEntry,
    FaultNotInjectedEntry,
    FaultRefusedEntry,
    ForkServerLostEntry,
    ForkServerReadyEntry,
    HangEntry,
    PodTroubleEntry,
    QuarantinedEntry,
    QuarantineOverEntry,
    RetryEntry,
    StalledEntry,
    StragglerEntry,
)
from everstep.elastic.protocol.journal.job import (
    AgentsSilentEntry,
    CommandSilentEntry,
    ControllerErrorEntry,
    DamagedFileEntry,
    FilesWrittenLateEntry,
    FinishEntry,
    LastCheckpointAwaitedEntry,
    LateStartEntry,
    RestartEntry,
    ResumeArgumentsEntry,
    ResumeInDoubtEntry,
    SnapshotAwaitedEntry,
    StartEntry,
    WallClockSetEntry,
    WorkersReadyEntry,
)
from everstep.elastic.protocol.journal.notices import FilesWaitNotice, LauncherNotice, TrainedNotice
from everstep.elastic.protocol.journal.recovery import (
    DisksAwaitedEntry,
    GrowthPostponedEntry,
    GuestsRefusedEntry,
    InPlaceFailedEntry,
    PlanEntry,
    PlannedGuest,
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
    UpdateAppliedEntry,
    UpdateCheckedEntry,
    UpdateRefusedEntry,
    UpdateRevertedEntry,
)
from everstep.elastic.protocol.journal.training import (
    AnomalyEntry,
    CallbackOutputEntry,
    NonFiniteEntry,
    ReplicasDifferEntry,
    ScriptErrorEntry,
    UserCodeSlowEntry,
)
from everstep.elastic.protocol.recovery_checks import Outcome
from everstep.elastic.run_files.journal import Listener
from everstep.elastic.run_files.progress import RecentSteps
from everstep.elastic.run_files.spike_history import SPIKES
from everstep.elastic.run_files.time_breakdown import StepLine
from everstep.health.formatting import counted, duration, gist
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.config.checkpoint_flags import TRAINS_NOTHING
from everstep.trainer.views.progress_text import (
    delays_of,
    guest_of,
    line_of,
    no_guests,
    no_snapshots,
    progress_rows,
    size_asked,
    size_reached,
    snapshots_of,
    why_snapshots_are_rare,
    with_period,
)
from everstep.trainer.views.recoveries_text import what_was_kept
from everstep.trainer.views.spikes_text import spike_of
from everstep.trainer.views.update_text import sentence_of

RESTARTS = "restarts"
"""The `loop` of a job whose command is only restarted, and which has no steps to show."""
PLAIN_EVERY_STEPS = 10
WAITING_LINES = 10_000
"""The number of log lines that are buffered for a slow reader. Further lines are dropped and
counted."""
RECENT_EVENTS = 6
GRID_ROWS = 8
"""The most rows in the panel's table of TP ranks. A larger job shows only replicas that lost a GPU.
"""
BAR_COLUMNS = 60
MARGIN_COLUMNS = 6
"""The number of columns that the panel's frame and padding take."""
SENTENCES: dict[type[JournalEntry], str] = {
    PlanEntry: "Generation {generation}: {action}, {reason}",
    RunningEntry: "Generation {generation} is running",
    CheckpointRefusedEntry: "The checkpoint of step {step}{where} cannot be loaded: {reason}",
    CheckpointUnreadableEntry: (
        "WARNING: {member} cannot read the checkpoint. The job keeps trying for {seconds:.0f} s: "
        "{reason}"
    ),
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
    LateStartEntry: "The job starts late: {reason}",
    DrainedEntry: "node{node} is drained and can be removed",
    PodTroubleEntry: "node{node} has no agent. The status of its pod is: {reason}",
    QuarantinedEntry: "Quarantine: {reason}",
    QuarantineOverEntry: "{device} is released from quarantine",
    HangEntry: "Training hangs in step {step}: {reason}",
    StragglerEntry: "{reason}",
    UserCodeSlowEntry: "WARNING: {reason}",
    StalledEntry: "Training is stalled: {reason}",
    ReplicasDifferEntry: "REPLICAS DIFFER after step {step}: {digests}",
    NonFiniteEntry: (
        "The loss or the gradients of step {step} are not finite, so the update was skipped"
    ),
    FilesWaitNotice: (
        "The run's files cannot be written. Training continues, and {lines} lines are buffered "
        "in memory. The error is: {problem}"
    ),
    DamagedFileEntry: "Damaged content in the run's files is ignored: {problem}",
    DisksAwaitedEntry: (
        "The node-local checkpoint of step {step} needs nodes that are missing. Unless they "
        "return within {seconds:.0f} s, the job resumes at step {resume_step}"
    ),
    LastCheckpointAwaitedEntry: "The job ends once its last checkpoint is written: {reason}",
    SnapshotDamagedEntry: (
        "node{node} has a damaged copy of rank {rank}'s snapshot of step {step}. "
        "The copy is not used"
    ),
    SnapshotRequestedEntry: "A snapshot is taken after this step, because {reason}",
    SnapshotWrittenEntry: "The snapshot of step {step} is saved in {folder}",
    SnapshotNotWrittenEntry: "The snapshot of step {step} cannot be saved in {folder}: {reason}",
    AgentsSilentEntry: (
        "{silent} of {asked} agents are alive but do not answer. The job waits up to "
        "{seconds:.0f} s for them. Check etcd, the leading controller and the file system."
    ),
    SnapshotAwaitedEntry: (
        "The job is waiting up to {seconds:.0f} s for nodes that hold the snapshot of step {step}."
    ),
    WaitingForDevicesEntry: "The job is waiting up to {seconds:.0f} s for GPUs: {reason}",
    ScriptErrorEntry: "The script raised an exception in step {step} on {member}:\n{traceback}",
    FaultHealedEntry: "Injected fault {fault} is healed",
    FaultNotInjectedEntry: "Fault {fault} never fired, because no worker was at its target in time",
    FaultRefusedEntry: (
        "Fault {fault} ({component}) was injected through the store. It is refused, because the "
        "job was not started with this fault"
    ),
}
"""The templates of log lines that need only a journal entry's fields. `describe` adds the period.
"""
LONG = (
    CallbackOutputEntry,
    AnomalyEntry,
    RecoveryCheckedEntry,
    ScriptErrorEntry,
    UpdateCheckedEntry,
    UpdateRefusedEntry,
    UpdateRevertedEntry,
)
"""The journal entries with multi-line messages. They are printed above the live panel, which has
one line per event."""


@contextlib.contextmanager
def view(
    console: Console, title: str, parallel: ParallelConfig, steps: int, loop: str = "everstep"
) -> Iterator[Listener]:
    """Show the job's progress during the `with` block, and yield a listener for journal entries."""
    lines = _Lines(console, title, steps, loop)
    if not console.is_terminal or console.is_dumb_terminal or loop == RESTARTS:
        with lines.writing():
            yield lines.listen
        return
    panel = _Panel(title, parallel, steps, loop)

    def listen(entry: JournalEntry | StepLine) -> None:
        is_long = isinstance(entry, LONG)
        is_long |= isinstance(entry, PlanEntry) and bool(entry.has_warning)
        (lines if is_long else panel).listen(entry)
        # The panel would cut off the level of protection, and soon drop it.
        if loop == "megatron" and isinstance(entry, StartEntry | RestartEntry):
            lines.listen(entry)

    with Live(panel, console=console, refresh_per_second=8, transient=False), lines.writing():
        yield listen


class _Lines:
    """The job's log: one line per notable event, and a progress line every few steps.

    Megatron's loop gets no progress lines, because Megatron logs its own.
    """

    def __init__(self, console: Console, title: str, steps: int, loop: str) -> None:
        self._loop = loop
        self._console = console
        self._title = title
        self._steps = steps
        self._waiting: queue.Queue[str | None] = queue.Queue(WAITING_LINES)
        self._dropped = 0
        self._recent = RecentSteps()

    def listen(self, entry: JournalEntry | StepLine) -> None:
        """Queue the log line for a journal entry or a step, if it has one."""
        if isinstance(entry, JournalEntry):
            if (sentence := describe(entry, self._loop)) is not None:
                self._add(sentence)
        elif self._loop != "megatron":
            self._recent.add((entry,))
            if entry["step"] % PLAIN_EVERY_STEPS == 0 or entry["step"] == self._steps - 1:
                self._add(line_of(self._recent.progress(self._steps)))

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        """Print the queued log lines in a thread until the `with` block ends."""
        thread = threading.Thread(target=self._write, name="view", daemon=True)
        thread.start()
        try:
            yield
        finally:
            if dropped := self._dropped:
                self._waiting.put(f"{dropped} lines were dropped, because the output was blocked.")
            self._waiting.put(None)
            thread.join()

    def _write(self) -> None:
        while (text := self._waiting.get()) is not None:
            self._console.print(
                f"[{self._title}] {text}", markup=False, highlight=False, soft_wrap=True
            )

    def _add(self, text: str) -> None:
        try:
            self._waiting.put_nowait(text)
        except queue.Full:
            self._dropped += 1


class _Panel:
    """The live panel of a job, which rich renders in a thread several times a second."""

    def __init__(
        self, title: str, parallel: ParallelConfig, steps: int, loop: str = "everstep"
    ) -> None:
        self._loop = loop
        self._snapshot_copies: int | None = None
        self._snapshot_interval, self._interval_cause = 1.0, ""
        self._why_no_snapshots: str | None = None
        self._guests: Sequence[PlannedGuest] = ()
        self._title = title
        self._parallel = parallel
        self._steps = steps
        self._slots: dict[str, str] = {}
        self._replicas: Sequence[int] = range(parallel.replicas)
        self._recent = RecentSteps()
        self._trained: TrainedNotice | None = None
        self._failure: str | None = None
        self._generation = 0
        self._saved = ""
        self._workers = 0
        self._ready: dict[int, int] = {}
        self._decision = "starting the job's processes"
        self._events: tuple[str, ...] = ()
        self._began = time.monotonic()

    def listen(self, entry: JournalEntry | StepLine) -> None:
        """Update the panel with a journal entry or a step."""
        if not isinstance(entry, JournalEntry):
            self._recent.add((entry,))
            return
        match entry:
            case StartEntry() | RestartEntry():
                self._workers = entry.workers
                self._count_ready()
            case WorkersReadyEntry() if not self._generation:
                self._ready[entry.node] = len(entry.ready)
                self._count_ready()
            case PlanEntry():
                slots = {**self._slots, **entry.slots}
                self._slots = {place: member for place, member in slots.items() if member}
                self._generation, self._trained = entry.generation, None
                active = {int(place.split()[1]) for place in self._slots}
                ranked = sorted(range(self._parallel.most_replicas), key=lambda n: n not in active)
                self._replicas = sorted(ranked[: entry.full_replicas or None])
                self._decision = f"{entry.action}: {entry.reason}"
                self._snapshot_copies, self._snapshot_interval = entry.snapshot_copies or None, 1.0
                self._guests = entry.guests or ()
            case TrainedNotice() if entry.generation == self._generation:
                self._trained = entry
            case UpdateAppliedEntry():
                self._steps = entry.settings.get("train.steps", self._steps)
            case SnapshotIntervalEntry():
                self._snapshot_interval, self._interval_cause = entry.steps, entry.cause
            case SnapshotCostEntry():
                self._why_no_snapshots = None
            case NoSnapshotsEntry():
                self._why_no_snapshots = entry.reason
            case FailureEntry():
                lost, self._failure = entry.member, describe(entry)
                self._slots = {place: m for place, m in self._slots.items() if m != lost}
            case CheckpointEntry() if self._loop == "megatron":
                self._saved = f"iteration {entry.step + 1}"
            case CheckpointEntry():
                where = " (node-local)" if entry.tier == Tier.LOCAL else ""
                self._saved = f"step {entry.step}{where}"
            case LauncherNotice():
                self._decision = entry.says
            case FinishEntry():
                self._decision, self._trained = entry.outcome, None
        if (sentence := describe(entry, self._loop)) is not None:
            self._events = (*self._events, sentence.partition("\n")[0])[-RECENT_EVENTS:]

    def _count_ready(self) -> None:
        ready, workers = sum(self._ready.values()), counted(self._workers, "worker")
        self._decision = f"{ready} of {workers} ready (importing torch takes a few seconds)"

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Render the job's live panel at the width of the terminal."""
        columns = options.max_width - MARGIN_COLUMNS
        committed = self._recent.progress(self._steps)
        progress = committed.up_to(self._trained) if committed else None
        labeled_values = (
            *progress_rows(progress, self._loop).items(),
            ("generation", str(self._generation)),
            *([("checkpoint", self._saved)] if self._saved else []),
            ("elapsed", duration(round(time.monotonic() - self._began))),
        )
        rows: list[RenderableType] = [
            *_wrap_metrics(labeled_values, columns),
            ProgressBar(
                self._steps,
                progress.step + 1 if progress else 0,
                width=max(1, min(BAR_COLUMNS, columns)),
            ),
            Text(),
        ]
        if self._generation:
            rows += [self._grid(columns), Text()]
        snapshots = snapshots_of(
            self._snapshot_copies,
            self._snapshot_interval,
            self._why_no_snapshots,
            self._interval_cause,
        )
        notes = {
            **delays_of(progress),
            "guests": "; ".join(few(map(guest_of, self._guests))),
            "snapshots": snapshots,
            "last failure": self._failure,
            "decision": self._decision,
        }
        rows += [Text.assemble((f"{name}  ", "dim"), note) for name, note in notes.items() if note]
        rows += [
            Text(f"  {sentence}", style="dim", no_wrap=True, overflow="ellipsis")
            for sentence in self._events
        ]
        yield Panel(Group(*rows), title=self._title, title_align="left", padding=(0, 2))

    def _grid(self, columns: int) -> RenderableType:
        """Return a table of the job's TP ranks, with a row for each pipeline stage of each replica.

        A large job shows only the rows that lack a GPU.
        """
        parallel, slots = self._parallel, self._slots
        rows = {
            place: [str(Coordinate(*place, slot)) in slots for slot in range(parallel.tensor)]
            for place in product(self._replicas, range(parallel.pipeline))
        }
        guests = {replica: guest.degree for guest in self._guests for replica in guest.replicas}
        reduced = {at: held for at, held in rows.items() if not all(held) or at[0] in guests}
        shown = rows if len(rows) <= GRID_ROWS else dict(list(reduced.items())[:GRID_ROWS])
        named = {
            f"replica {replica}" + (f" stage {stage}" if parallel.pipeline > 1 else ""): (
                held,
                guests.get(replica) if any(held) else None,
            )
            for (replica, stage), held in shown.items()
        }
        # Slots are numbered only if the numbers fit.
        free_columns = (
            columns - max(map(len, named), default=0) - len("  TP00" + " guest" * bool(guests))
        )
        grid = Table.grid(padding=(0, 2))
        for name, (held, guest_degree) in named.items():
            cells = [
                Text(f"{'■' if here else '□'} {slot}", style="green" if here else "bold red")
                for slot, here in enumerate(held)
            ]
            if sum(2 + len(cell) for cell in cells) > free_columns:
                cells = [Text().join(cell[:1] for cell in cells)]
            degree = Text(f"TP{sum(held)}", style="green" if all(held) else "bold yellow")
            if sum(held) == guest_degree:
                degree = Text(f"TP{guest_degree} guest", style="bold yellow")
            elif self._loop == "megatron" and not all(held):
                # On Megatron's loop, only guests run with fewer GPUs.
                degree = Text("stopped" if any(held) else "dropped", style="bold yellow")
            grid.add_row(Text(name, style="dim"), *cells, degree)
        if len(shown) == len(rows):
            return grid
        full = f"{len(rows) - len(reduced)} of {len(rows)} at TP{parallel.tensor}"
        state = "dropped" if self._loop == "megatron" and not guests else "reduced"
        more = (
            f", {len(reduced) - len(shown)} more are {state}" if len(reduced) > len(shown) else ""
        )
        return Group(grid, Text(full + more, style="dim"))


def _wrap_metrics(labeled_values: Iterable[tuple[str, str]], columns: int) -> list[Text]:
    """Wrap metrics into lines, without separating a value from its name."""
    lines: list[Text] = []
    for name, value in labeled_values:
        figure = Text.assemble((f"{name}\N{NO-BREAK SPACE}", "dim"), (value, "bold"))
        fits = lines and len(lines[-1]) + len(figure) + 3 <= columns
        lines.append(Text.assemble(lines.pop(), "   ", figure) if fits else figure)
    return lines


def describe(entry: JournalEntry, loop: str = "everstep") -> str | None:
    """Return the log line for a journal entry, or None if the entry is not shown.

    The end of the job has no line here, because the command prints it after the view has closed.
    """
    match entry:
        case LauncherNotice():
            return entry.says
        case CallbackOutputEntry():
            return entry.text
    text = _sentence(entry, loop)
    return with_period(text) if text else sentence_of(entry)


def _sentence(entry: JournalEntry, loop: str) -> str | None:
    """Return the log message for a journal entry.

    The message has no final period, except for entries about `everstep update`.
    """
    where = " on the nodes' disks" if getattr(entry, "tier", None) == Tier.LOCAL else ""
    match entry:
        case StartEntry() | RestartEntry():
            workers = counted(entry.workers, "worker")
            level = f".\n{found.protection}" if (found := Obstacles.at(entry)) else ""
            return f"Starting {workers}. Importing torch takes a few seconds{level}"
        case WorkersReadyEntry() if entry.absent and not entry.ready:
            return f"WARNING: node{entry.node} has no GPU for {', '.join(entry.absent)}"
        case RecoveryCheckedEntry():
            is_bad = entry.outcome in (
                Outcome.MISMATCH,
                Outcome.RETRIED,
                Outcome.OLD_RESULT_SUSPECT,
            )
            return f"{'WARNING: ' * is_bad}The{str(entry).removeprefix('the')}"
        case AttemptFailedEntry(kind=ErrorKind.HANG) if loop == RESTARTS:
            return f"The command hung: {entry.error}"
        case ScriptErrorEntry() if loop == RESTARTS:
            return f"The command failed on {entry.member} with {entry.error}"
        case FailureEntry():
            # If no worker ended, the job continues unchanged.
            verb = "failed" if entry.member else "has a problem"
            when = "" if loop == RESTARTS else f" (step {entry.at_step})"
            subject = entry.device or "The program"
            return f"{subject} {verb}: {gist(entry.evidence)}{when}"
        case AnomalyEntry(action=Remedy.CONTINUE) if entry.kind in SPIKES and loop == "megatron":
            return f"WARNING: Spike: {spike_of(entry, loop)}"
        case AnomalyEntry() if entry.kind == AnomalyKind.USER_CODE:
            # Other anomalies are shown as the reason for a failure or for the job's end.
            is_warning = entry.action in (Remedy.REDO, Remedy.CONTINUE)
            return f"WARNING: {entry.reason}" if is_warning else None
        case TakenBackEntry() if entry.steps:
            steps = counted(entry.steps, "committed step")
            return f"The job rolls back to step {entry.step} and repeats {steps}"
        case CheckpointRefusedEntry() if loop == "megatron":
            what = "The snapshot on disk" if where else "The checkpoint"
            return f"{what} of iteration {entry.step + 1} cannot be loaded: {entry.reason}"
        case RestoredEntry() if loop == "megatron":
            source = f"from {entry.checkpoint}" if entry.checkpoint else "as the script's flags say"
            return f"Training resumes after iteration {entry.step}, {source}"
        case RestoredEntry():
            source = entry.checkpoint or "the initial state, because there is no checkpoint"
            return f"Training resumes at step {entry.step}, from {source}{where}"
        case SnapshotIntervalEntry() if entry.steps > 1:
            why = why_snapshots_are_rare(entry.cause)
            return f"A snapshot is taken every {entry.steps:g} steps, {why}"
        case SnapshotIntervalEntry():
            return "A snapshot is taken after every step again"
        case NoSnapshotsEntry() if entry.reason != TRAINS_NOTHING:
            return f"WARNING: {no_snapshots(entry.reason, entry.saves)}"
        case GuestsRefusedEntry():
            return f"From now on, {no_guests(entry.reason)}"
        case ReplacementAwaitedEntry():
            devices = ", ".join(entry.devices)
            return f"The job is waiting up to {entry.seconds:.0f} s for new workers on {devices}"
        case RanksKeptEntry() if entry.kept_ranks:
            return f"The recovery kept {what_was_kept(entry)}"
        case RetryEntry():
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
        case CheckpointAlarmEntry():
            return (
                f"NO CHECKPOINT{where.upper()}: {entry.failures} saves in a row failed. "
                f"Training continues. The error is: {gist(entry.reason)}"
            )
        case CheckpointLocationFailsEntry():
            return f"The checkpoint storage has a problem: {gist(entry.problem)}"
    return SENTENCES.get(type(entry), "").format(**asdict(entry), where=where)

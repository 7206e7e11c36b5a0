"""The view of a running job: a live panel on a terminal, plain lines elsewhere.

Both are listeners of the journal: they show its entries, and what the launcher says before it has
any. A reader that is slow, such as a pager, or a terminal that was stopped with Ctrl-S, delays only
the view: whatever writes has a thread of its own.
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
from everstep.elastic.protocol.anomalies import AnomalyKind, Remedy
from everstep.elastic.protocol.journal.checkpoints import (
    CheckpointAlarmEntry,
    CheckpointEntry,
    CheckpointLocationFailsEntry,
    CheckpointRefusedEntry,
    NoSnapshotsEntry,
    SnapshotDamagedEntry,
    SnapshotIntervalEntry,
    SnapshotNotWrittenEntry,
    SnapshotWrittenEntry,
)
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import (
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
    StalledEntry,
    StragglerEntry,
)
from everstep.elastic.protocol.journal.job import (
    DamagedFileEntry,
    FilesWrittenLateEntry,
    FinishEntry,
    LastCheckpointAwaitedEntry,
    LateStartEntry,
    RestartEntry,
    StartEntry,
    WallClockSetEntry,
    WorkersReadyEntry,
)
from everstep.elastic.protocol.journal.notices import FilesWaitNotice, LauncherNotice
from everstep.elastic.protocol.journal.recovery import (
    DisksAwaitedEntry,
    GuestsRefusedEntry,
    PlanEntry,
    PlannedGuest,
    ReplacementAwaitedEntry,
    RestoredEntry,
    RunningEntry,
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
from everstep.elastic.run_files.journal import Listener
from everstep.elastic.run_files.progress import RecentSteps
from everstep.elastic.run_files.time_breakdown import StepLine
from everstep.health.formatting import counted, duration, gist
from everstep.ntp.layout.groups import Coordinate
from everstep.trainer.views.progress_text import (
    delays_of,
    figures_of,
    guest_of,
    line_of,
    no_guests,
    no_snapshots,
    size_asked,
    size_reached,
    snapshots_of,
)
from everstep.trainer.views.update_text import sentence_of

PLAIN_EVERY_STEPS = 10
WAITING_LINES = 10_000
"""Plain lines that are kept for a slow reader; further ones are left out, and counted."""
RECENT_EVENTS = 6
GRID_ROWS = 8
"""Rows of slots that are shown; in a larger job, those of reduced replicas."""
BAR_COLUMNS = 60
MARGIN_COLUMNS = 6
"""What the panel's frame takes of a line."""
SENTENCES: dict[type[JournalEntry], str] = {
    LauncherNotice: "{says}",
    PlanEntry: "generation {generation}: {action}, {reason}",
    RunningEntry: "generation {generation} runs",
    CheckpointRefusedEntry: "the checkpoint of step {step}{where} is of no use: {reason}",
    ForkServerLostEntry: (
        "node{node}: its fork server ended ({reason}); workers go on, "
        "and none is started before the next one is ready"
    ),
    ForkServerReadyEntry: "node{node} can start workers again",
    ScaleRefusedEntry: "a request for another size is refused: {reason}",
    ScaleRevertedEntry: "the job returns to its size of {wanted}, as {reason}",
    LateStartEntry: "begins late: {reason}",
    DrainedEntry: "node{node} may leave: nothing of it is in use",
    PodTroubleEntry: "node{node} has no agent; its pod: {reason}",
    QuarantinedEntry: "quarantine: {reason}",
    QuarantineOverEntry: "{device} may be used again",
    HangEntry: "hang in step {step}: {reason}",
    StragglerEntry: "{reason}",
    UserCodeSlowEntry: "WARNING: {reason}",
    StalledEntry: "stalled: {reason}",
    ReplicasDifferEntry: "REPLICAS DIFFER after step {step}: {digests}",
    NonFiniteEntry: "step {step}: loss or gradients are not finite, update skipped",
    FilesWaitNotice: (
        "the run's files cannot be written, and {lines} lines wait in memory; "
        "training goes on: {problem}"
    ),
    DamagedFileEntry: "left out of the run's files: {problem}",
    DisksAwaitedEntry: (
        "step {step} is on the disks of nodes of which some are gone; they have "
        "{seconds:.0f} s to return, or the job goes on with step {resume_step}"
    ),
    LastCheckpointAwaitedEntry: "{reason}; the job ends once its last checkpoint is written",
    SnapshotDamagedEntry: (
        "node{node}: its copy of rank {rank}'s snapshot of step {step} is damaged, and is not used"
    ),
    SnapshotWrittenEntry: "the snapshot of step {step} is saved in {folder}",
    SnapshotNotWrittenEntry: "the snapshot of step {step} cannot be saved in {folder}: {reason}",
    WaitingForDevicesEntry: "waiting up to {seconds:.0f} s for GPUs: {reason}",
    ScriptErrorEntry: "the script raised an exception in step {step} on {member}:\n{traceback}",
    FaultHealedEntry: "fault {fault} is healed",
    FaultNotInjectedEntry: "fault {fault} never struck: nobody was in its place in time",
    FaultRefusedEntry: (
        "somebody injected fault {fault} ({component}) through the "
        "store; it is refused, as the job was started without it"
    ),
}
"""For the entries whose fields are only filled in."""
LONG = (
    CallbackOutputEntry,
    AnomalyEntry,
    ScriptErrorEntry,
    UpdateCheckedEntry,
    UpdateRefusedEntry,
    UpdateRevertedEntry,
)
"""The panel has one line for an event. These have several, and are printed above it."""


@contextlib.contextmanager
def view(
    console: Console, title: str, parallel: ParallelConfig, steps: int, loop: str = "everstep"
) -> Iterator[Listener]:
    """A listener for the journal's entries; shows the job until the block ends."""
    lines = _Lines(console, title, steps, loop)
    if not console.is_terminal or console.is_dumb_terminal:
        with lines.writing():
            yield lines.listen
        return
    panel = _Panel(title, parallel, steps, loop)

    def listen(entry: JournalEntry | StepLine) -> None:
        is_long = isinstance(entry, LONG)
        is_long |= isinstance(entry, PlanEntry) and "WARNING" in entry.reason
        (lines if is_long else panel).listen(entry)

    with Live(panel, console=console, refresh_per_second=8, transient=False), lines.writing():
        yield listen


class _Lines:
    """One line per event worth reading, and one every few steps unless Megatron logs these."""

    def __init__(self, console: Console, title: str, steps: int, loop: str) -> None:
        self._loop = loop
        self._console = console
        self._title = title
        self._steps = steps
        self._waiting: queue.Queue[str | None] = queue.Queue(WAITING_LINES)
        self._left_out = 0
        self._recent = RecentSteps()

    def listen(self, entry: JournalEntry | StepLine) -> None:
        """Take one entry of the journal."""
        if isinstance(entry, JournalEntry):
            if (sentence := describe(entry, self._loop)) is not None:
                self._add(sentence)
        elif self._loop != "megatron":
            self._recent.add((entry,))
            if entry["step"] % PLAIN_EVERY_STEPS == 0 or entry["step"] == self._steps - 1:
                self._add(line_of(self._recent.progress(self._steps)))

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        """Write lines as they come, in a thread, until the end of the block."""
        thread = threading.Thread(target=self._write, name="view", daemon=True)
        thread.start()
        try:
            yield
        finally:
            if left_out := self._left_out:
                self._waiting.put(f"{left_out} lines were left out, as nobody read them in time")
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
            self._left_out += 1


class _Panel:
    """The state of a job as a panel; rich renders it a few times a second, in a thread."""

    def __init__(
        self, title: str, parallel: ParallelConfig, steps: int, loop: str = "everstep"
    ) -> None:
        self._loop = loop
        self._snapshot_copies: int | None = None
        self._snapshot_interval = 1.0
        self._why_no_snapshots: str | None = None
        self._guests: Sequence[PlannedGuest] = ()
        self._title = title
        self._parallel = parallel
        self._steps = steps
        self._slots: dict[str, str] = {}
        self._replicas: Sequence[int] = range(parallel.replicas)
        self._recent = RecentSteps()
        self._failure: str | None = None
        self._generation = 0
        self._saved = ""
        self._workers = 0
        self._ready: dict[int, int] = {}
        self._decision = "the processes of the run are starting"
        self._events: tuple[str, ...] = ()
        self._began = time.monotonic()

    def listen(self, entry: JournalEntry | StepLine) -> None:
        """Take one entry of the journal."""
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
                self._generation = entry.generation
                active = {int(place.split()[1]) for place in self._slots}
                ranked = sorted(range(self._parallel.most_replicas), key=lambda n: n not in active)
                self._replicas = sorted(ranked[: entry.full_replicas or None])
                self._decision = f"{entry.action}: {entry.reason}"
                self._snapshot_copies, self._snapshot_interval = entry.snapshot_copies or None, 1.0
                self._guests = entry.guests or ()
            case UpdateAppliedEntry():
                self._steps = entry.settings.get("train.steps", self._steps)
            case SnapshotIntervalEntry():
                self._snapshot_interval = entry.steps
            case NoSnapshotsEntry():
                self._why_no_snapshots = entry.reason
            case FailureEntry():
                lost, self._failure = entry.member, describe(entry)
                self._slots = {place: m for place, m in self._slots.items() if m != lost}
            case CheckpointEntry() if self._loop == "megatron":
                self._saved = f"iteration {entry.step + 1}"
            case CheckpointEntry():
                where = " (on the nodes' disks)" if entry.tier == Tier.LOCAL else ""
                self._saved = f"step {entry.step}{where}"
            case LauncherNotice():
                self._decision = entry.says
            case FinishEntry():
                self._decision = entry.outcome
        if (sentence := describe(entry, self._loop)) is not None:
            self._events = (*self._events, sentence)[-RECENT_EVENTS:]

    def _count_ready(self) -> None:
        ready, workers = sum(self._ready.values()), counted(self._workers, "worker")
        self._decision = f"{ready} of {workers} ready; the first import of torch takes some seconds"

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """The panel now, as wide as the terminal."""
        columns = options.max_width - MARGIN_COLUMNS
        progress = self._recent.progress(self._steps)
        figures = (
            *figures_of(progress, self._loop).items(),
            ("generation", str(self._generation)),
            *([("saved", self._saved)] if self._saved else []),
            ("elapsed", duration(round(time.monotonic() - self._began))),
        )
        rows: list[RenderableType] = [
            *_filled(figures, columns),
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
            self._snapshot_copies, self._snapshot_interval, self._why_no_snapshots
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
        """A row of slots for each stage of each replica: all of them, or those that lack some."""
        parallel, slots = self._parallel, self._slots
        rows = {
            place: [str(Coordinate(*place, slot)) in slots for slot in range(parallel.tensor)]
            for place in product(self._replicas, range(parallel.pipeline))
        }
        guests = {each: guest.degree for guest in self._guests for each in guest.replicas}
        reduced = {at: held for at, held in rows.items() if not all(held) or at[0] in guests}
        shown = rows if len(rows) <= GRID_ROWS else dict(list(reduced.items())[:GRID_ROWS])
        named = {
            f"replica {replica}" + (f" stage {stage}" if parallel.pipeline > 1 else ""): (
                held,
                guests.get(replica),
            )
            for (replica, stage), held in shown.items()
        }
        # Numbers for the slots, where there is room for them.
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
                # Only guests run with fewer GPUs there.
                degree = Text("stopped" if any(held) else "left out", style="bold yellow")
            grid.add_row(Text(name, style="dim"), *cells, degree)
        if len(shown) == len(rows):
            return grid
        whole = f"{len(rows) - len(reduced)} of {len(rows)} at TP{parallel.tensor}"
        lack = "left out" if self._loop == "megatron" and not guests else "reduced"
        more = f", {len(reduced) - len(shown)} more are {lack}" if len(reduced) > len(shown) else ""
        return Group(grid, Text(whole + more, style="dim"))


def _filled(figures: Iterable[tuple[str, str]], columns: int) -> list[Text]:
    """Lines of figures, each of which stays with its name."""
    lines: list[Text] = []
    for name, value in figures:
        figure = Text.assemble((f"{name}\N{NO-BREAK SPACE}", "dim"), (value, "bold"))
        fits = lines and len(lines[-1]) + len(figure) + 3 <= columns
        lines.append(Text.assemble(lines.pop(), "   ", figure) if fits else figure)
    return lines


def describe(entry: JournalEntry, loop: str = "everstep") -> str | None:
    """An entry of the journal as a sentence; None for those that are not shown.

    How the job ended is not: whoever shows it says that behind the view.
    """
    where = " on the nodes' disks" if getattr(entry, "tier", None) == Tier.LOCAL else ""
    match entry:
        case StartEntry() | RestartEntry():
            return (
                f"starting {counted(entry.workers, 'worker')}; the first import of torch takes"
                " some seconds"
            )
        case FailureEntry():
            what = f"{entry.device or 'the program'} "
            # Where no process ended, the job goes on as it was.
            what += "failed" if entry.member else "has trouble"
            return f"{what}: {gist(entry.evidence)} (step {entry.at_step})"
        case CallbackOutputEntry():
            return entry.text
        case AnomalyEntry() if entry.kind == AnomalyKind.USER_CODE:
            # The others are the reason of a failure, or of the job's end.
            is_warning = entry.action in (Remedy.REDO, Remedy.CONTINUE)
            return f"WARNING: {entry.reason}" if is_warning else None
        case TakenBackEntry() if entry.steps:
            steps = counted(entry.steps, "committed step")
            return f"{steps} are taken again, from step {entry.step} on"
        case CheckpointRefusedEntry() if loop == "megatron":
            what = "the snapshot on disk" if where else "the checkpoint"
            return f"{what} of iteration {entry.step + 1} cannot be loaded: {entry.reason}"
        case RestoredEntry() if loop == "megatron":
            source = entry.checkpoint or "what the script's flags say"
            return f"training resumes after iteration {entry.step}, from {source}"
        case RestoredEntry():
            source = entry.checkpoint or "the start, as there is no checkpoint"
            return f"all workers go on with step {entry.step}, from {source}{where}"
        case SnapshotIntervalEntry() if entry.steps > 1:
            return f"copies cannot keep up: a snapshot is taken every {entry.steps:g} steps"
        case SnapshotIntervalEntry():
            return "a snapshot is taken of every step again"
        case NoSnapshotsEntry():
            return f"WARNING: {no_snapshots(entry.reason, entry.saves)}"
        case GuestsRefusedEntry():
            return f"from now on {no_guests(entry.reason)}"
        case ReplacementAwaitedEntry():
            devices = ", ".join(entry.devices)
            return f"waiting up to {entry.seconds:.0f} s for new workers on {devices}"
        case ScaleRequestedEntry():
            return size_asked(entry.wanted, entry.reason)
        case ScaledEntry():
            return size_reached(entry)
        case DrainRequestedEntry():
            if not entry.reason:
                return f"node{entry.node} may work again"
            return f"node{entry.node} is to hand its work over: {entry.reason}"
        case DrainWaitsEntry():
            nodes = ", ".join(f"node{node}" for node in entry.nodes)
            return f"{nodes} is to leave, but the job cannot go on without: {entry.reason}"
        case ConnectionLostEntry():
            return f"{entry.member} lost a connection: {gist(entry.detail)}"
        case WallClockSetEntry():
            ahead = entry.ahead_seconds
            side = "ahead of" if ahead > 0 else "behind"
            return f"the wall clock was set: it is {abs(ahead):.0f} s {side} the times of this run"
        case FilesWrittenLateEntry():
            dropped = entry.dropped_steps + entry.dropped_entries
            lacking = f", but lack {dropped} lines for which memory had no room" if dropped else ""
            return f"the run's files are written again, after {entry.seconds:.0f} s{lacking}"
        case CheckpointAlarmEntry():
            return (
                f"NO CHECKPOINT{where.upper()}: {entry.failures} saves in a row failed, and "
                f"training goes on: {gist(entry.reason)}"
            )
        case CheckpointLocationFailsEntry():
            return f"the location of checkpoints fails: {gist(entry.problem)}"
    return SENTENCES.get(type(entry), "").format(**asdict(entry), where=where) or sentence_of(entry)

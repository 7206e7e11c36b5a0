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

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.live import Live
from rich.panel import Panel
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from everstep.elastic.config.cluster import ParallelConfig
from everstep.elastic.planning.explain import few
from everstep.elastic.protocol.journal.checkpoints import (
    CheckpointEntry,
    NoSnapshotsEntry,
    SnapshotCostEntry,
    SnapshotIntervalEntry,
)
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import (
    FailureEntry,
    HangEntry,
)
from everstep.elastic.protocol.journal.job import (
    FinishEntry,
    RestartEntry,
    StartEntry,
    WorkersReadyEntry,
)
from everstep.elastic.protocol.journal.notices import LauncherNotice, TrainedNotice
from everstep.elastic.protocol.journal.recovery import (
    PlanEntry,
    PlannedGuest,
    RecoveryCheckedEntry,
    ResumedEntry,
    RunningEntry,
)
from everstep.elastic.protocol.journal.requests import (
    UpdateAppliedEntry,
    UpdateCheckedEntry,
    UpdateRefusedEntry,
    UpdateRevertedEntry,
)
from everstep.elastic.protocol.journal.training import (
    AnomalyEntry,
    ScriptErrorEntry,
)
from everstep.elastic.run_files.journal import Listener
from everstep.elastic.run_files.output import prefixed
from everstep.elastic.run_files.progress import RecentSteps
from everstep.elastic.run_files.time_breakdown import StepLine
from everstep.health.formatting import counted, duration
from everstep.ntp.layout.coordinate import Coordinate
from everstep.trainer.views.event_text import Narrator
from everstep.trainer.views.progress_text import (
    guest_of,
    progress_rows,
    snapshots_of,
)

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
LONG = (
    AnomalyEntry,
    RecoveryCheckedEntry,
    ScriptErrorEntry,
    UpdateCheckedEntry,
    UpdateRefusedEntry,
    UpdateRevertedEntry,
)
"""The journal entries with multi-line messages. They are printed above the live panel, which has
one line per event."""
IN_MEGATRONS_LOG = (StartEntry, RestartEntry, FailureEntry, HangEntry, RunningEntry, ResumedEntry)
"""The entries that are printed there too, because they explain Megatron's lines."""


@contextlib.contextmanager
def view(
    console: Console, title: str, parallel: ParallelConfig, steps: int, sees_steps: bool = True
) -> Iterator[Listener]:
    """Show the job's progress during the `with` block, and yield a listener for journal entries."""
    lines = _Lines(console)
    narrator = Narrator(sees_steps=sees_steps)

    def log(entry: JournalEntry | StepLine) -> None:
        if isinstance(entry, JournalEntry):
            lines.add(narrator.tell(entry))

    if not console.is_terminal or console.is_dumb_terminal or not sees_steps:
        with lines.writing():
            yield log
        return
    panel = _Panel(title, parallel, steps)

    def listen(entry: JournalEntry | StepLine) -> None:
        lines.add(panel.listen(entry))

    with Live(panel, console=console, refresh_per_second=8, transient=False), lines.writing():
        yield listen


class _Lines:
    """The job's log, with one line per notable event. Megatron logs the progress itself."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._waiting: queue.Queue[str | None] = queue.Queue(WAITING_LINES)
        self._dropped = 0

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
            self._console.print(prefixed(text), markup=False, highlight=False, soft_wrap=True)

    def add(self, text: str | None) -> None:
        """Queue a log line, if there is one."""
        if text is None:
            return
        try:
            self._waiting.put_nowait(text)
        except queue.Full:
            self._dropped += 1


class _Panel:
    """The live panel of a job, which rich renders in a thread several times a second."""

    def __init__(self, title: str, parallel: ParallelConfig, steps: int) -> None:
        self._snapshot_copies: int | None = None
        self._snapshot_interval = 1.0
        self._interval_cause = ""
        self._why_no_snapshots: str | None = None
        self._guests: Sequence[PlannedGuest] = ()
        self._title = title
        self._parallel = parallel
        self._steps = steps
        self._slots: dict[str, str] = {}
        self._replicas: Sequence[int] = range(parallel.replicas)
        self._recent = RecentSteps()
        self._trained: TrainedNotice | None = None
        self._narrator = Narrator()
        self._incident = ""
        self._generation = 0
        self._saved = ""
        self._workers = 0
        self._ready: dict[int, int] = {}
        self._decision = "starting the job's processes"
        self._events: tuple[str, ...] = ()
        self._began = time.monotonic()

    def listen(self, entry: JournalEntry | StepLine) -> str | None:
        """Update the panel with a journal entry or a step. Return the text to print above it."""
        if not isinstance(entry, JournalEntry):
            self._recent.add((entry,))
            return None
        self._update(entry)
        text = self._narrator.tell(entry)
        if incidents := self._narrator.history.incidents:
            self._incident = str(incidents[-1])
        if text is None or self._is_printed(entry):
            return text
        self._events = (*self._events, text.partition("\n")[0])[-RECENT_EVENTS:]
        return None

    def _is_printed(self, entry: JournalEntry) -> bool:
        """Return whether an entry's text must not be cut off, or soon be dropped."""
        if isinstance(entry, PlanEntry):
            return bool(entry.has_warning)
        return isinstance(entry, (*IN_MEGATRONS_LOG, *LONG))

    def _update(self, entry: JournalEntry) -> None:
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
                self._trained = None
                active = {int(place.split()[1]) for place in self._slots}
                ranked = sorted(range(self._parallel.most_replicas), key=lambda n: n not in active)
                self._replicas = sorted(ranked[: entry.full_replicas or None])
                self._decision = f"{entry.action}: {entry.reason}"
                self._snapshot_copies = entry.snapshot_copies or None
                self._snapshot_interval = 1.0
                self._guests = entry.guests or ()
            case TrainedNotice() if entry.generation == self._generation:
                self._trained = entry
            case UpdateAppliedEntry():
                self._steps = entry.settings.get("train.steps", self._steps)
            case SnapshotIntervalEntry():
                self._snapshot_interval = entry.steps
                self._interval_cause = entry.cause
            case SnapshotCostEntry():
                self._why_no_snapshots = None
            case NoSnapshotsEntry():
                self._why_no_snapshots = entry.reason
            case FailureEntry():
                lost = entry.member
                self._slots = {place: m for place, m in self._slots.items() if m != lost}
            case CheckpointEntry():
                self._saved = f"iteration {entry.step + 1}"
            case LauncherNotice():
                self._decision = entry.says
            case FinishEntry():
                self._decision = entry.outcome
                self._trained = None

    def _count_ready(self) -> None:
        ready = sum(self._ready.values())
        workers = counted(self._workers, "worker")
        self._decision = f"{ready} of {workers} ready (importing torch takes a few seconds)"

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Render the job's live panel at the width of the terminal."""
        columns = options.max_width - MARGIN_COLUMNS
        committed = self._recent.progress(self._steps)
        progress = committed.up_to(self._trained) if committed else None
        labeled_values = (
            *progress_rows(progress).items(),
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
            "guests": "; ".join(few(map(guest_of, self._guests))),
            "snapshots": snapshots,
            "last incident": self._incident,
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
        parallel = self._parallel
        slots = self._slots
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
        label = "  TP00 guest" if guests else "  TP00"
        free_columns = columns - max(map(len, named), default=0) - len(label)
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
            elif not all(held):
                # Only guests run with fewer GPUs.
                degree = Text("stopped" if any(held) else "dropped", style="bold yellow")
            grid.add_row(Text(name, style="dim"), *cells, degree)
        if len(shown) == len(rows):
            return grid
        full = f"{len(rows) - len(reduced)} of {len(rows)} at TP{parallel.tensor}"
        state = "dropped" if not guests else "reduced"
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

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
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import product
from typing import Any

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
from everstep.elastic.run_files.journal import Listener
from everstep.elastic.run_files.progress import RecentSteps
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
SENTENCES = {
    "launcher": "{says}",
    "plan": "generation {generation}: {action}, {reason}",
    "running": "generation {generation} runs",
    "checkpoint_refused": "the checkpoint of step {step}{where} is of no use: {reason}",
    "fork_server_lost": (
        "node{node}: its fork server ended ({reason}); workers go on, "
        "and none is started before the next one is ready"
    ),
    "fork_server_ready": "node{node} can start workers again",
    "scale_refused": "a request for another size is refused: {reason}",
    "scale_reverted": "the job returns to its size of {wanted}, as {reason}",
    "late_start": "begins late: {reason}",
    "drained": "node{node} may leave: nothing of it is in use",
    "pod_trouble": "node{node} has no agent; its pod: {reason}",
    "quarantined": "quarantine: {reason}",
    "quarantine_over": "{device} may be used again",
    "hang": "hang in step {step}: {reason}",
    "straggler": "{reason}",
    "user_code_slow": "WARNING: {reason}",
    "stalled": "stalled: {reason}",
    "replicas_differ": "REPLICAS DIFFER after step {step}: {digests}",
    "non_finite": "step {step}: loss or gradients are not finite, update skipped",
    "files_wait": (
        "the run's files cannot be written, and {lines} lines wait in memory; "
        "training goes on: {problem}"
    ),
    "damaged_file": "left out of the run's files: {problem}",
    "disks_awaited": (
        "step {step} is on the disks of nodes of which some are gone; they have "
        "{seconds:.0f} s to return, or the job goes on with step {resume_step}"
    ),
    "last_checkpoint_awaited": "{reason}; the job ends once its last checkpoint is written",
    "snapshot_damaged": (
        "node{node}: its copy of rank {rank}'s snapshot of step {step} is damaged, and is not used"
    ),
    "snapshot_written": "the snapshot of step {step} is saved in {folder}",
    "snapshot_not_written": "the snapshot of step {step} cannot be saved in {folder}: {reason}",
    "waiting_for_devices": "waiting up to {seconds:.0f} s for GPUs: {reason}",
    "script_error": "the script raised an exception in step {step} on {member}:\n{traceback}",
    "fault_healed": "fault {fault} is healed",
    "fault_not_injected": "fault {fault} never struck: nobody was in its place in time",
    "fault_refused": (
        "somebody injected fault {fault} ({component}) through the "
        "store; it is refused, as the job was started without it"
    ),
}
"""For the entries whose fields are only filled in."""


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

    def listen(event: str, fields: Mapping[str, Any]) -> None:
        # The panel has one line for an event. These have several, and are printed above it.
        is_long = event in ("callback_output", "anomaly", "script_error")
        is_long |= event in ("update_checked", "update_refused", "update_reverted")
        is_long |= event == "plan" and "WARNING" in fields["reason"]
        (lines if is_long else panel).listen(event, fields)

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

    def listen(self, event: str, fields: Mapping[str, Any]) -> None:
        """Take one entry of the journal."""
        if event == "step" and self._loop != "megatron":
            self._recent.add((fields,))
            if fields["step"] % PLAIN_EVERY_STEPS == 0 or fields["step"] == self._steps - 1:
                self._add(line_of(self._recent.progress(self._steps)))
        elif (sentence := describe(event, fields, self._loop)) is not None:
            self._add(sentence)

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
        self._guests: Sequence[Mapping[str, Any]] = ()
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

    def listen(self, event: str, fields: Mapping[str, Any]) -> None:
        """Take one entry of the journal."""
        match event:
            case "start" | "restart":
                self._workers = fields["workers"]
                self._count_ready()
            case "workers_ready" if not self._generation:
                self._ready[fields["node"]] = len(fields["ready"])
                self._count_ready()
            case "step":
                self._recent.add((fields,))
            case "plan":
                slots = {**self._slots, **fields["slots"]}
                self._slots = {place: member for place, member in slots.items() if member}
                self._generation = fields["generation"]
                active = {int(place.split()[1]) for place in self._slots}
                ranked = sorted(range(self._parallel.most_replicas), key=lambda n: n not in active)
                self._replicas = sorted(ranked[: fields.get("full_replicas")])
                self._decision = f"{fields['action']}: {fields['reason']}"
                self._snapshot_copies, self._snapshot_interval = fields.get("snapshot_copies"), 1.0
                self._guests = fields.get("guests", ())
            case "update_applied":
                self._steps = fields["settings"].get("train.steps", self._steps)
            case "snapshot_interval":
                self._snapshot_interval = fields["steps"]
            case "no_snapshots":
                self._why_no_snapshots = fields["reason"]
            case "failure":
                lost, self._failure = fields["member"], describe(event, fields)
                self._slots = {place: m for place, m in self._slots.items() if m != lost}
            case "checkpoint" if self._loop == "megatron":
                self._saved = f"iteration {fields['step'] + 1}"
            case "checkpoint":
                where = " (on the nodes' disks)" if fields["tier"] == Tier.LOCAL else ""
                self._saved = f"step {fields['step']}{where}"
            case "launcher":
                self._decision = fields["says"]
            case "finish":
                self._decision = fields["outcome"]
        if (sentence := describe(event, fields, self._loop)) is not None:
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
        guests = {each: guest["degree"] for guest in self._guests for each in guest["replicas"]}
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


def describe(event: str, fields: Mapping[str, Any], loop: str = "everstep") -> str | None:
    """An entry of the journal as a sentence; None for those that are not shown.

    How the job ended is not: whoever shows it says that behind the view.
    """
    where = " on the nodes' disks" if fields.get("tier") == Tier.LOCAL else ""
    match event:
        case "start" | "restart":
            return (
                f"starting {counted(fields['workers'], 'worker')}; the first import of torch takes"
                " some seconds"
            )
        case "failure":
            what = f"{fields['device'] or 'the program'} "
            # Where no process ended, the job goes on as it was.
            what += "failed" if fields["member"] else "has trouble"
            return f"{what}: {gist(fields['evidence'])} (step {fields['at_step']})"
        case "callback_output":
            return str(fields["text"])
        case "anomaly" if fields["kind"] == AnomalyKind.USER_CODE:
            # The others are the reason of a failure, or of the job's end.
            is_warning = fields["action"] in (Remedy.REDO, Remedy.CONTINUE)
            return f"WARNING: {fields['reason']}" if is_warning else None
        case "taken_back" if fields["steps"]:
            steps = counted(fields["steps"], "committed step")
            return f"{steps} are taken again, from step {fields['step']} on"
        case "checkpoint_refused" if loop == "megatron":
            what = "the snapshot on disk" if where else "the checkpoint"
            return f"{what} of iteration {fields['step'] + 1} cannot be loaded: {fields['reason']}"
        case "restored" if loop == "megatron":
            source = fields["checkpoint"] or "what the script's flags say"
            return f"training resumes after iteration {fields['step']}, from {source}"
        case "restored":
            source = fields["checkpoint"] or "the start, as there is no checkpoint"
            return f"all workers go on with step {fields['step']}, from {source}{where}"
        case "snapshot_interval" if fields["steps"] > 1:
            return f"copies cannot keep up: a snapshot is taken every {fields['steps']:g} steps"
        case "snapshot_interval":
            return "a snapshot is taken of every step again"
        case "no_snapshots":
            return f"WARNING: {no_snapshots(fields['reason'], fields['saves'])}"
        case "guests_refused":
            return f"from now on {no_guests(fields['reason'])}"
        case _ if event.startswith("update_"):
            return sentence_of(event, fields)
        case "replacement_awaited":
            devices = ", ".join(fields["devices"])
            return f"waiting up to {fields['seconds']:.0f} s for new workers on {devices}"
        case "scale_requested":
            return size_asked(fields["wanted"], fields["reason"])
        case "scaled":
            return size_reached(fields)
        case "drain_requested":
            if not fields["reason"]:
                return f"node{fields['node']} may work again"
            return f"node{fields['node']} is to hand its work over: {fields['reason']}"
        case "drain_waits":
            nodes = ", ".join(f"node{node}" for node in fields["nodes"])
            return f"{nodes} is to leave, but the job cannot go on without: {fields['reason']}"
        case "connection_lost":
            return f"{fields['member']} lost a connection: {gist(fields['detail'])}"
        case "wall_clock_set":
            ahead = fields["ahead_seconds"]
            side = "ahead of" if ahead > 0 else "behind"
            return f"the wall clock was set: it is {abs(ahead):.0f} s {side} the times of this run"
        case "files_written_late":
            dropped = fields["dropped_steps"] + fields["dropped_entries"]
            lacking = f", but lack {dropped} lines for which memory had no room" if dropped else ""
            return f"the run's files are written again, after {fields['seconds']:.0f} s{lacking}"
        case "checkpoint_alarm":
            return (
                f"NO CHECKPOINT{where.upper()}: {fields['failures']} saves in a row failed, and "
                f"training goes on: {gist(fields['reason'])}"
            )
        case "checkpoint_location_fails":
            return f"the location of checkpoints fails: {gist(fields['problem'])}"
    return SENTENCES.get(event, "").format_map({**fields, "where": where}) or None

"""The files of a run: journal.jsonl, steps.jsonl, and summary.json at its end.

The recorder gets the messages that the leading controller reads and the effects of its decisions.
It makes one entry of the journal for each change, a named event with its fields, and one line of
steps.jsonl for each committed step, and passes both to its listener (the live view). `write` brings
them to the files, and what these do not take waits in memory (`elastic.run_files.writer`): no
worker and no decision ever waits for a file. A leader that takes over opens the files of its
predecessor and continues them, whatever state they are in: what is damaged is named in the journal,
and what was torn or still waited is written again, from the store.

The files grow with the run. In memory are the identities of entries that the journal has only once,
and nothing of steps; the summary is made from the files. The entries about a step are written
before its line, so that a successor, which continues after the last line, misses none of them.

steps.jsonl has each step of the job's history once. A plan that goes back to a checkpoint begins a
new history: the lines of the steps that it takes again are removed, behind all that was to be
written before, and the journal says how many there were (`discarded`). A successor can tell such
lines by their generation, and removes those that are still there.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any, TypeVar

import msgspec

from everstep.elastic.controller.events import Finish, JournalEntry
from everstep.elastic.controller.journal_entries import EntryId, entry_id, fault_entries
from everstep.elastic.protocol.messages import AgentRecord, NodeProgress, StepDone, StoreMessage
from everstep.elastic.protocol.plan import Action, Plan
from everstep.elastic.run_files.lines import (
    DamagedFile,
    LineFile,
    OpenFile,
    open_file,
    parse,
    read_lines,
    replace_file,
)
from everstep.elastic.run_files.run_dir import JOURNAL, STEPS, write_missing
from everstep.elastic.run_files.steps import CommittedStep, DiscardedSteps, StepAssembler, is_void
from everstep.elastic.run_files.summary import SummarizedStep, summarize
from everstep.elastic.run_files.writer import Dropped, LineWriter, WaitingCut, WaitingLine

Record = TypeVar("Record")
OF_A_STEP = ("non_finite", "replicas_differ")
"""Entries that the journal has once for each step."""
OF_A_START = ("failure", "fault_injected", "fork_server_lost", "drained", "checkpoint_refused")
"""Entries that the journal has once for each start of the job: on many hosts the numbers of workers
and agents begin again, and a checkpoint may be refused again."""
Listener = Callable[[str, Mapping[str, Any]], None]
"""Called with the name of an event (``step`` for a line of steps.jsonl) and its fields."""


class WrittenStep(msgspec.Struct, frozen=True):
    """What a line of steps.jsonl says of whether it still counts."""

    step: int
    generation: int


class Recorder:
    """Records one run. `faults` are the ids of those that are to be injected; `inputs` are files
    that are to stay in the run's directory, by name.

    `entry_ids` identify the entries made so far of those that a journal has only once; `is_new`:
    there is none yet. `has_plan`: the job has had a plan since it was started last.
    """

    def __init__(
        self,
        run_dir: Path,
        job: str,
        plans: Mapping[int, Plan],
        listener: Listener,
        faults: tuple[int, ...] = (),
        inputs: Mapping[str, bytes] = MappingProxyType({}),
        open_file: OpenFile = open_file,
    ) -> None:
        self.run_dir = run_dir
        self._job = job
        self._listener = listener
        self._faults = faults
        self._inputs = inputs
        self._open_file = open_file
        self.entry_ids: set[EntryId] = set()
        self._injected: set[int] = set()
        self._resumed = 0
        # Plans that went back, each with its first step, whose entry `discarded` is not made yet.
        self._returns: dict[int, int] = {}
        self.is_new = True
        self.has_plan = self._is_restarted = False
        self._damage: list[str] = []
        for entry in self._read_journal():
            self._remember(entry["event"], entry)
        self._ready: dict[int, tuple[str, ...]] = {}
        self._outcome: str | None = None
        self._revision: int | None = None
        self._journal_file = LineFile(run_dir / JOURNAL, open_file)
        self._steps_file = LineFile(run_dir / STEPS, open_file)
        self._lines = LineWriter()
        for file in (self._journal_file, self._steps_file):
            # Nothing, so that both are there and end with a whole line before anything happens.
            self._lines.add(WaitingLine(file, b"", None, is_step=False))
        self._steps = self._go_on_with_steps(plans)

    @property
    def is_concluded(self) -> bool:
        """Whether the summary, the last file of a run, is written."""
        return (self.run_dir / "summary.json").exists()

    @property
    def waiting(self) -> int:
        """The number of lines that are not written yet."""
        return len(self._lines)

    @property
    def waits_since(self) -> int | None:
        """The revision of the oldest report of which the files may lack something; None: none."""
        known = (self._steps.waits_since, self._lines.since)
        return min((revision for revision in known if revision is not None), default=None)

    def record(
        self, at: float, seen: StoreMessage | JournalEntry | Finish, revision: int = 0
    ) -> None:
        """Record what follows from a message or an effect.

        `at` is when the leader read or performed it, by the job's clock; `revision` is that of the
        message's key.
        """
        self._revision = revision or self._revision
        match seen:
            case JournalEntry(event, fields):
                self.add_entry(at, event, fields)
            case Finish(outcome, reason):
                self._outcome = outcome
                self._write_steps(self._steps.flush())
                for fault in sorted(set(self._faults) - self._injected):
                    self.add_entry(at, "fault_not_injected", {"fault": fault})
                self.add_entry(at, "finish", {"outcome": outcome, "reason": reason})
            case AgentRecord():
                ready = tuple(str(member) for member in seen.ready)
                if self._ready.get(seen.node) != ready:
                    self._ready[seen.node] = ready
                    self.add_entry(at, "workers_ready", {"node": seen.node, "ready": ready})
            case NodeProgress():
                for report in seen.reports:
                    if isinstance(report, StepDone):
                        self._write_steps(self._steps.add_report(report, revision))

    def record_missed_faults(self, at: float, seen: object) -> None:
        """Record the injected faults that `seen` reports and a predecessor did not write."""
        for entry in fault_entries(seen):
            self._add_once(at, entry.event, entry.fields)

    def record_findings(self, at: float) -> None:
        """Name what was damaged in the files when they were opened, and was left out; and take back
        the steps that a predecessor did not."""
        for problem in self._damage:
            self._add_once(at, "damaged_file", {"problem": problem})
        for generation, step in list(self._returns.items()):
            self._discard_steps(at, generation, step)

    def add_entry(self, at: float, event: str, fields: Mapping[str, Any]) -> None:
        """Make one entry of the journal, and pass it to the listener."""
        entry = _as_read({"at": at, "event": event, **fields})
        self._remember(event, entry)
        self._add_line(self._journal_file, entry, self._revision)
        self._listener(event, entry)
        if event == "plan" and (generation := entry["generation"]) in self._returns:
            self._discard_steps(at, generation, self._returns[generation])

    def notify(self, at: float, event: str, fields: Mapping[str, Any]) -> None:
        """Pass to the listener alone what the journal cannot take."""
        self._listener(event, _as_read({"at": at, "event": event, **fields}))

    def take_dropped(self) -> Dropped:
        """The lines that were dropped since the last call, as too many waited."""
        return self._lines.take_dropped()

    def write(self, may_go_on: Callable[[], bool] = lambda: True) -> None:
        """Write what waits, as long as `may_go_on` says so before each line.

        It may take long, and is called by one thread at a time. Raises OSError; what was not
        written then still waits.
        """
        write_missing(self.run_dir, self._inputs, self._open_file)
        self._lines.write(may_go_on)

    def conclude(self) -> None:
        """Write what waits, and summary.json if the job is over. Raises OSError, as `write`."""
        self.write()
        if self._outcome is None:
            return
        journal = list(self._read_journal())
        steps = list(self._read(STEPS, SummarizedStep))
        summary = summarize(self._job, journal, steps, self._outcome)
        encoded = msgspec.json.format(msgspec.json.encode(summary), indent=2)
        replace_file(self.run_dir / "summary.json", encoded + b"\n", self._open_file)

    def abandon(self) -> None:
        """Write nothing more: another leader may."""
        self._lines.clear()

    def _read_journal(self) -> Iterator[dict[str, Any]]:
        entries = self._read(JOURNAL, dict[str, Any])
        # Nothing follows from what callbacks print, and there may be an entry for every step.
        return (entry for entry in entries if entry.get("event") not in (None, "callback_output"))

    def _read(self, name: str, kind: type[Record]) -> Iterator[Record]:
        """The lines of a file, without those that are damaged."""

        def note(damage: DamagedFile) -> None:
            self._damage.append(str(damage))

        try:
            for _, record in read_lines(self.run_dir / name, kind, note):
                yield record
        except OSError as error:
            self._damage.append(f"{self.run_dir / name} cannot be read: {error.strerror}")

    def _remember(self, event: str, fields: Mapping[str, Any]) -> None:
        self.is_new = False
        if (identity := entry_id(event, fields)) is not None:
            self.entry_ids.add(identity)
        match event:
            case "fault_injected":
                self._injected.add(fields["fault"])
            case "resumed":
                self._resumed = fields["generation"]
            case "restart":
                self.has_plan, self._is_restarted = False, True
                self.entry_ids -= {id for id in self.entry_ids if id[0] in OF_A_START}
            case "plan":
                # The first plan after a restart goes back too, if only to the start.
                if self._is_restarted or fields.get("action") == Action.RESTORE:
                    self._returns[fields["generation"]] = fields["resume_step"]
                self.has_plan, self._is_restarted = True, False
            case "taken_back":
                self._returns.pop(fields["generation"], None)
                # What the journal has of these steps was of the ones before.
                self.entry_ids -= {
                    id for id in self.entry_ids if id[0] in OF_A_STEP and id[1] >= fields["step"]
                }

    def _add_once(self, at: float, event: str, fields: Mapping[str, Any]) -> None:
        if entry_id(event, fields) not in self.entry_ids:
            self.add_entry(at, event, fields)

    def _go_on_with_steps(self, plans: Mapping[int, Plan]) -> StepAssembler:
        """The assembler of the steps whose lines the file lacks."""
        discarded = tuple(
            (generation, step)
            for event, *fields in self.entry_ids
            if event == "taken_back"
            for generation, step in (fields,)
        )
        newest, has_void = -1, False
        for line in self._read(STEPS, WrittenStep):
            if is_void(line.generation, line.step, discarded):
                has_void = True
            else:
                newest = max(newest, line.step)
        if has_void:
            self._remove_void_lines(discarded)
        return StepAssembler(plans, newest, discarded)

    def _discard_steps(self, at: float, generation: int, step: int) -> None:
        """The plan of `generation` takes `step` and all after it again."""
        earlier, void = self._steps.discard_steps(generation, step)
        self._write_steps(earlier)
        self.add_entry(at, "taken_back", {"generation": generation, "step": step, "steps": void})
        self._remove_void_lines(self._steps.discarded)

    def _remove_void_lines(self, discarded: DiscardedSteps) -> None:
        """Remove them from the file, behind all that waits to be written."""

        def is_first(line: bytes) -> bool:
            try:
                found = parse(line, WrittenStep, "")
            except DamagedFile:
                return False
            return is_void(found.generation, found.step, discarded)

        self._lines.add_cut(WaitingCut(self._steps_file, is_first))

    def _write_steps(self, steps: list[CommittedStep]) -> None:
        for each in steps:
            line = each.line
            if line.generation > self._resumed:
                resumed = {"generation": line.generation, "step": line.step}
                self._add_once(line.at, "resumed", resumed)
            if each.replicas_equal is False:
                digests = {str(replica): digest for replica, digest in each.replica_digests}
                differ = {"step": line.step, "digests": digests}
                self._add_once(line.at, "replicas_differ", differ)
            if line.figures.update_skipped:
                skipped = {"step": line.step, "update": "skipped"}
                self._add_once(line.at, "non_finite", skipped)
            entry = line.entry()
            self._add_line(self._steps_file, entry, each.since)
            self._listener("step", entry)

    def _add_line(self, file: LineFile, entry: Mapping[str, Any], since: int | None) -> None:
        text = msgspec.json.encode(entry) + b"\n"
        self._lines.add(WaitingLine(file, text, since, is_step=file is self._steps_file))


def _as_read(entry: dict[str, Any]) -> dict[str, Any]:
    """An entry as a reader of the file gets it, for the listener."""
    read: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(entry))
    return read

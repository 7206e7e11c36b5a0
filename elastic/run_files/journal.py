"""The files of a run: journal.jsonl, steps.jsonl, and summary.json at its end.

The recorder gets the messages that the leading controller reads and the effects of its decisions.
It makes one entry of the journal for each change, a named event with its fields, and one line of
steps.jsonl for each committed step, and passes both to its listener (the live view). `write` brings
them to the files, and what these do not take waits in memory (`elastic.run_files.writer`): no
worker and no decision ever waits for a file. A leader that takes over opens the files of its
predecessor and continues them, whatever state they are in: what is damaged is named in the journal,
and what was torn or still waited is written again, from the store.

The files grow with the run. In memory are the entries that the journal has only once,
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
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from everstep.elastic.controller.events import Finish
from everstep.elastic.controller.journal_entries import fault_entries
from everstep.elastic.protocol.journal.checkpoints import CheckpointRefusedEntry
from everstep.elastic.protocol.journal.encoding import encode_entry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import (
    FailureEntry,
    FaultInjectedEntry,
    FaultNotInjectedEntry,
    ForkServerLostEntry,
)
from everstep.elastic.protocol.journal.job import (
    DamagedFileEntry,
    FinishEntry,
    RestartEntry,
    WorkersReadyEntry,
)
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.recovery import PlanEntry, ResumedEntry, TakenBackEntry
from everstep.elastic.protocol.journal.requests import DrainedEntry
from everstep.elastic.protocol.journal.training import (
    CallbackOutputEntry,
    NonFiniteEntry,
    ReplicasDifferEntry,
)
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
from everstep.elastic.run_files.time_breakdown import StepLine
from everstep.elastic.run_files.writer import Dropped, LineWriter, WaitingCut, WaitingLine

Record = TypeVar("Record")
OF_A_START = (
    FailureEntry,
    FaultInjectedEntry,
    ForkServerLostEntry,
    DrainedEntry,
    CheckpointRefusedEntry,
)
"""Entries that the journal has once for each start of the job: on many hosts the numbers of workers
and agents begin again, and a checkpoint may be refused again."""
Listener = Callable[[JournalEntry | StepLine], None]
"""A function that is called with each journal entry, notice and line of steps.jsonl."""


class WrittenStep(msgspec.Struct, frozen=True):
    """What a line of steps.jsonl says of whether it still counts."""

    step: int
    generation: int


class Recorder:
    """Records one run. `faults` are the ids of those that are to be injected; `inputs` are files
    that are to stay in the run's directory, by name.

    `journaled` has the entries made so far of those that a journal has only once; `is_new`:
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
        self.journaled = Journaled()
        self._injected: set[int] = set()
        self._resumed = 0
        # Plans that went back, each with its first step, whose entry `discarded` is not made yet.
        self._returns: dict[int, int] = {}
        self.is_new = True
        self.has_plan = self._is_restarted = False
        self._damage: list[str] = []
        for entry in self._read_journal():
            self._remember(entry)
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
            case JournalEntry():
                self.add_entry(at, seen)
            case Finish(outcome, reason):
                self._outcome = outcome
                self._write_steps(self._steps.flush())
                for fault in sorted(set(self._faults) - self._injected):
                    self.add_entry(at, FaultNotInjectedEntry(fault=fault))
                self.add_entry(at, FinishEntry(outcome=outcome, reason=reason))
            case AgentRecord():
                ready = tuple(str(member) for member in seen.ready)
                if self._ready.get(seen.node) != ready:
                    self._ready[seen.node] = ready
                    self.add_entry(at, WorkersReadyEntry(node=seen.node, ready=ready))
            case NodeProgress():
                for report in seen.reports:
                    if isinstance(report, StepDone):
                        self._write_steps(self._steps.add_report(report, revision))

    def record_missed_faults(self, at: float, seen: object) -> None:
        """Record the injected faults that `seen` reports and a predecessor did not write."""
        for entry in fault_entries(seen):
            self._add_once(at, entry)

    def record_findings(self, at: float) -> None:
        """Name what was damaged in the files when they were opened, and was left out; and take back
        the steps that a predecessor did not."""
        for problem in self._damage:
            self._add_once(at, DamagedFileEntry(problem=problem))
        for generation, step in list(self._returns.items()):
            self._discard_steps(at, generation, step)

    def add_entry(self, at: float, entry: JournalEntry) -> None:
        """Make one entry of the journal, and pass it to the listener."""
        entry = replace(entry, at=at)
        self._remember(entry)
        self._add_line(self._journal_file, encode_entry(entry), self._revision)
        self._listener(entry)
        if isinstance(entry, PlanEntry) and entry.generation in self._returns:
            self._discard_steps(at, entry.generation, self._returns[entry.generation])

    def notify(self, at: float, notice: JournalEntry) -> None:
        """Pass to the listener alone what the journal cannot take."""
        self._listener(replace(notice, at=at))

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
        entries = list(self._read_journal())
        steps = list(self._read(STEPS, SummarizedStep))
        summary = summarize(self._job, entries, steps, self._outcome)
        encoded = msgspec.json.format(msgspec.json.encode(summary), indent=2)
        replace_file(self.run_dir / "summary.json", encoded + b"\n", self._open_file)

    def abandon(self) -> None:
        """Write nothing more: another leader may."""
        self._lines.clear()

    def _read_journal(self) -> Iterator[JournalEntry]:
        entries = self._read(JOURNAL, JournalEntry)
        # Nothing follows from what callbacks print, and there may be an entry for every step.
        return (entry for entry in entries if not isinstance(entry, CallbackOutputEntry))

    def _read(self, name: str, kind: type[Record]) -> Iterator[Record]:
        """The lines of a file, without those that are damaged."""

        def note(damage: DamagedFile) -> None:
            self._damage.append(str(damage))

        try:
            for _, record in read_lines(self.run_dir / name, kind, note):
                yield record
        except OSError as error:
            self._damage.append(f"{self.run_dir / name} cannot be read: {error.strerror}")

    def _remember(self, entry: JournalEntry) -> None:
        self.is_new, journaled = False, self.journaled
        journaled.add(entry)
        match entry:
            case FaultInjectedEntry():
                self._injected.add(entry.fault)
            case ResumedEntry():
                self._resumed = entry.generation
            case RestartEntry():
                self.has_plan, self._is_restarted = False, True
                for kind in OF_A_START:
                    journaled.forget(journaled.of(kind))
            case PlanEntry():
                # The first plan after a restart goes back too, if only to the start.
                if self._is_restarted or entry.action == Action.RESTORE:
                    self._returns[entry.generation] = entry.resume_step
                self.has_plan, self._is_restarted = True, False
            case TakenBackEntry(step=step):
                self._returns.pop(entry.generation, None)
                # What the journal has of these steps was of the ones before.
                journaled.forget(old for old in journaled.of(NonFiniteEntry) if old.step >= step)
                journaled.forget(
                    old for old in journaled.of(ReplicasDifferEntry) if old.step >= step
                )

    def _add_once(self, at: float, entry: JournalEntry) -> None:
        if entry not in self.journaled:
            self.add_entry(at, entry)

    def _go_on_with_steps(self, plans: Mapping[int, Plan]) -> StepAssembler:
        """The assembler of the steps whose lines the file lacks."""
        discarded = tuple(
            (entry.generation, entry.step) for entry in self.journaled.of(TakenBackEntry)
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
        self.add_entry(at, TakenBackEntry(generation=generation, step=step, steps=void))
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
                resumed = ResumedEntry(generation=line.generation, step=line.step)
                self._add_once(line.at, resumed)
            if each.replicas_equal is False:
                digests = {str(replica): digest for replica, digest in each.replica_digests}
                self._add_once(line.at, ReplicasDifferEntry(step=line.step, digests=digests))
            if line.figures.update_skipped:
                self._add_once(line.at, NonFiniteEntry(step=line.step))
            fields = line.entry()
            self._add_line(self._steps_file, msgspec.json.encode(fields) + b"\n", each.since)
            self._listener(fields)

    def _add_line(self, file: LineFile, text: bytes, since: int | None) -> None:
        self._lines.add(WaitingLine(file, text, since, is_step=file is self._steps_file))

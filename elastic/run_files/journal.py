"""The recorder, which writes a run's journal.jsonl, steps.jsonl and final summary.json.

The recorder receives the messages that the leading controller reads, and the actions that it
decides on. It makes one journal entry for each change and one line of steps.jsonl for each
committed step, and passes both to its listener (the live view). Lines wait in memory until `write`
succeeds (`elastic.run_files.writer`), so no worker and no decision ever waits for a file. A new
leader continues its predecessor's files in whatever state they are. It reports damaged lines in the
journal, and recreates torn or unwritten lines from the store.

The recorder keeps no steps in memory, and only the entries that must not be written twice. The
summary is computed from the files. The entries about a step are written before its line, so a new
leader, which continues after the last line, misses none of them.

steps.jsonl has each step of the job's history once. When a plan rolls back to a checkpoint, the
lines of the repeated steps are removed after all earlier writes, and the `taken_back` entry says
how many there were. A new leader recognizes such lines by their recovery generation, and removes
any that remain.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from types import MappingProxyType

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from everstep.elastic.checkpoint.retries import StorageUnreadable, is_transient
from everstep.elastic.controller.base.events import Finish
from everstep.elastic.controller.base.journal_entries import fault_entries
from everstep.elastic.planning.protection import has_hooks
from everstep.elastic.protocol.journal.checkpoints import CheckpointRefusedEntry
from everstep.elastic.protocol.journal.encoding import encode_entry
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import (
    FailureEntry,
    FaultInjectedEntry,
    FaultNotInjectedEntry,
    ForkServerLostEntry,
    StragglerEntry,
)
from everstep.elastic.protocol.journal.job import (
    DamagedFileEntry,
    FinishEntry,
    NvlinkDomainEntry,
    RestartEntry,
    WorkersReadyEntry,
)
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.notices import TrainedNotice
from everstep.elastic.protocol.journal.recovery import PlanEntry, ResumedEntry, TakenBackEntry
from everstep.elastic.protocol.journal.requests import DrainedEntry, UserRequestEntry
from everstep.elastic.protocol.journal.training import (
    AnomalyEntry,
    NonFiniteEntry,
    ScriptErrorEntry,
)
from everstep.elastic.protocol.messages import (
    AgentRecord,
    NodeProgress,
    StepDone,
    StepTrained,
    StoreMessage,
)
from everstep.elastic.protocol.plan import Action, Plan
from everstep.elastic.run_files.brief_journal import read_brief_journal
from everstep.elastic.run_files.lines import (
    DamagedFile,
    LineFile,
    OpenFile,
    open_file,
    parse,
    read_lines,
    replace_file,
    start_of_recent,
)
from everstep.elastic.run_files.ownership import check_replaceable, is_ours
from everstep.elastic.run_files.run_dir import JOURNAL, STEPS, SUMMARY, write_missing
from everstep.elastic.run_files.secret_files import WITH_COMMANDS, concealed, files_of, secrets_in
from everstep.elastic.run_files.steps import (
    CommittedStep,
    DiscardedSteps,
    StepAssembler,
    WrittenStep,
    is_void,
)
from everstep.elastic.run_files.steps_file import StepsFile
from everstep.elastic.run_files.summary import summarize
from everstep.elastic.run_files.time_breakdown import StepLine
from everstep.elastic.run_files.trained import TrainedFile, notice_of
from everstep.elastic.run_files.user_requests import entry_of_request
from everstep.elastic.run_files.writer import Dropped, LineWriter, WaitingCut, WaitingLine
from everstep.health.events import Severity

OF_A_START = (
    FailureEntry,
    FaultInjectedEntry,
    ForkServerLostEntry,
    DrainedEntry,
    NvlinkDomainEntry,
    CheckpointRefusedEntry,
    UserRequestEntry,
    ScriptErrorEntry,
)
"""Journal entries that are deduplicated only within one start of the job. In a multi-node job the
numbers of workers and agents start over, and a checkpoint may be rejected again."""
Listener = Callable[[JournalEntry | StepLine], None]
"""A function that is called with each journal entry, notice and line of steps.jsonl."""


class Recorder:
    """The writer of one run's journal, step lines and summary.

    `faults` are the ids of the faults to inject. `inputs` are the contents of files that must stay
    in the run directory, by name.

    `journaled` has the recorded entries that must not be written twice. `is_new` says that the
    journal has no entry yet, and `has_plan` that the job has had a plan since its last start.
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
        self._secrets: set[str] = set()
        self._open_file = open_file
        self.journaled = Journaled()
        self._injected: set[int] = set()
        self._resumed = 0
        # The first step of each rollback that has no `taken_back` entry yet, by generation.
        self._returns: dict[int, int] = {}
        self.is_new = True
        self.has_plan = self._is_restarted = False
        self._finish: Finish | None = None
        self._damage: list[str] = []
        self._hosts: dict[str, str] = {}
        # The UUID of each GPU, by host and device.
        self._gpus: dict[tuple[str, str], str] = {}
        with self._reading(JOURNAL):
            journal = read_brief_journal(run_dir)
            self._damage += journal.damage
            self.is_new = journal.last_at is None
            for entry in journal.entries:
                self._remember(entry)
        self._workers: dict[int, tuple[tuple[str, ...], tuple[str, ...]]] = {}
        self._outcome: str | None = None
        self._revision: int | None = None
        self._journal_file = LineFile(run_dir / JOURNAL, open_file)
        self._steps_file = StepsFile(run_dir / STEPS, open_file)
        self._lines = LineWriter()
        self._trained: TrainedNotice | None = None
        self._trained_file = TrainedFile(run_dir)
        for file in (self._journal_file, self._steps_file):
            # An empty write creates the file, or repairs its torn last line.
            self._lines.add(WaitingLine(file, b"", None, is_step=False))
        self._steps = self._resume_steps(plans)

    @property
    def is_concluded(self) -> bool:
        """Whether the summary, the last file of a run, is written."""
        return is_ours(self.run_dir, SUMMARY)

    def has_recorded(self, finish: Finish) -> bool:
        """Return whether the journal already says that this launch has ended in this way."""
        return self._finish == Finish(finish.outcome, finish.reason)

    @property
    def waiting(self) -> int:
        """The number of lines that are not written yet."""
        return len(self._lines) + (self._trained is not self._trained_file.known)

    @property
    def waits_since(self) -> int | None:
        """The key-value store revision from which a new controller must replay reports, or None.

        It is the revision of the oldest report that may not have reached the run's files yet.
        """
        known = (self._steps.waits_since, self._lines.since)
        return min((revision for revision in known if revision is not None), default=None)

    def record(
        self, at: float, seen: StoreMessage | JournalEntry | Finish, revision: int = 0
    ) -> None:
        """Record the journal entries and step lines for a store message or a controller action.

        `at` is when the leader read or performed it, on the job's clock. `revision` is the store
        revision of the message's key.
        """
        self._revision = revision or self._revision
        match seen:
            case FailureEntry(severity=Severity.TRANSIENT) | AnomalyEntry():
                # A node that was cut off sends its reports when it returns. By then its workers
                # were written off with the node, and other ranks have reported the same anomaly.
                self._add_once(at, seen)
            case JournalEntry():
                self.add_entry(at, seen)
            case Finish(outcome) if self.has_recorded(seen):
                self._outcome = outcome
                self._write_steps(self._steps.flush())
            case Finish(outcome, reason, stopped_by, relaunch):
                self._outcome = outcome
                self._write_steps(self._steps.flush())
                for fault in sorted(set(self._faults) - self._injected):
                    self.add_entry(at, FaultNotInjectedEntry(fault=fault))
                entry = FinishEntry(outcome=outcome, reason=reason, stopped_by=stopped_by)
                if relaunch is not None and relaunch.derived:
                    entry = msgspec.structs.replace(entry, unconfirmed=True)
                self.add_entry(at, entry)
            case AgentRecord():
                self._record_workers(at, seen)
            case NodeProgress():
                for report in seen.reports:
                    if isinstance(report, StepDone):
                        self._write_steps(self._steps.add_report(report, revision))
                    elif isinstance(report, StepTrained):
                        self._trained = notice_of(report)
                        self._listener(self._trained)

    def _record_workers(self, at: float, agent: AgentRecord) -> None:
        node = agent.node
        host = agent.host
        ready = tuple(map(str, agent.ready))
        gpus = {str(d): uuid for d, uuid in agent.gpus if self._gpus.get((host, str(d))) != uuid}
        degraded = tuple(map(str, agent.degraded))
        if gpus or self._workers.get(node) != (ready, degraded):
            self._workers[node] = ready, degraded
            entry = WorkersReadyEntry(
                node=node,
                ready=ready,
                host=host or UNSET,
                gpus=gpus or UNSET,
                absent=tuple(map(str, agent.absent)) or UNSET,
                degraded=degraded or UNSET,
            )
            self.add_entry(at, entry)

    def record_user(self, at: float, seen: object, revision: int) -> None:
        """Write to the journal who has sent a request, unless an earlier leader has done so."""
        if (entry := entry_of_request(seen, revision)) is not None:
            self._revision = revision or self._revision
            self._add_once(at, entry)

    def record_missed_faults(self, at: float, seen: object) -> None:
        """Write to the journal any injected faults that a message reports and the journal lacks."""
        for entry in fault_entries(seen):
            self._add_once(at, entry)

    def record_findings(self, at: float) -> None:
        """Handle the problems that were found when the run's files were opened.

        Damaged lines are reported in the journal, and the lines of rolled-back steps are removed.
        """
        for problem in self._damage:
            self._add_once(at, DamagedFileEntry(problem=problem))
        for generation, step in list(self._returns.items()):
            self._discard_steps(at, generation, step)

    def add_entry(self, at: float, entry: JournalEntry) -> None:
        """Add one entry to the journal, and pass it to the listener."""
        entry = replace(entry, at=at)
        if isinstance(entry, FailureEntry | StragglerEntry) and entry.device:
            # Another start of the job may give the node's number to another host.
            host = self._hosts.get(entry.device.partition("/")[0], "")
            first_gpu = entry.first_gpu if isinstance(entry, FailureEntry) else UNSET
            gpu = self._gpus.get((host, first_gpu or entry.device), UNSET)
            entry = replace(entry, host=host or UNSET, gpu=gpu)
        self._remember(entry)
        if isinstance(entry, WITH_COMMANDS):
            self._secrets |= secrets_in(entry)
            self._inputs = {**self._inputs, **files_of(self._secrets)}
            entry = concealed(entry, self._secrets)
        self._add_line(self._journal_file, encode_entry(entry), self._revision)
        self._listener(entry)
        if isinstance(entry, PlanEntry) and entry.generation in self._returns:
            self._discard_steps(at, entry.generation, self._returns[entry.generation])

    def notify(self, at: float, notice: JournalEntry) -> None:
        """Show a notice to the listener, such as the live view, but keep it out of the journal."""
        self._listener(replace(notice, at=at))

    def take_dropped(self) -> Dropped:
        """Return how many lines were dropped since the last call because the buffer was full."""
        return self._lines.take_dropped()

    def write(self, may_go_on: Callable[[], bool] = lambda: True) -> None:
        """Write the buffered lines, as long as `may_go_on` returns True before each line.

        This may take long, and only one thread may call it at a time. Raises OSError, in which case
        the unwritten lines stay buffered.
        """
        write_missing(self.run_dir, self._inputs, self._open_file)
        self._lines.write(may_go_on)
        if may_go_on():
            self._trained_file.write(self._trained, self._open_file)

    def conclude(self) -> None:
        """Write the buffered lines, and summary.json if the job has ended. Raises OSError."""
        self.write()
        if self._outcome is None:
            return
        self._trained_file.remove()
        check_replaceable(self.run_dir, [SUMMARY])
        summary = summarize(self.run_dir, self._job, self._outcome)
        encoded = msgspec.json.format(msgspec.json.encode(summary), indent=2)
        replace_file(self.run_dir / SUMMARY, encoded + b"\n", self._open_file)

    def abandon(self) -> None:
        """Discard the buffered lines, because another leader may be writing the files."""
        self._lines.clear()

    @contextmanager
    def _reading(self, name: str) -> Iterator[None]:
        """Note it as damage if the block cannot read a file, unless the error may pass."""
        try:
            yield
        except OSError as error:
            problem = f"{self.run_dir / name} cannot be read: {error.strerror}"
            if is_transient(error):
                # A leader without the journal would not know the job's checkpoints and rollbacks.
                raise StorageUnreadable(problem) from error
            self._damage.append(problem)

    def _remember(self, entry: JournalEntry) -> None:
        journaled = self.journaled
        self.is_new = False
        journaled.add(entry)
        match entry:
            case WorkersReadyEntry(host=str(host)):
                self._hosts[f"node{entry.node}"] = host
                self._gpus |= {(host, device): uuid for device, uuid in (entry.gpus or {}).items()}
            case FaultInjectedEntry():
                self._injected.add(entry.fault)
            case ResumedEntry():
                self._resumed = entry.generation
            case FinishEntry():
                self._finish = Finish(entry.outcome, entry.reason)
            case RestartEntry():
                self._finish = None
                self.has_plan = False
                # Without hooks, a plan names step 0 wherever the command resumes.
                self._is_restarted = has_hooks(entry)
                for kind in OF_A_START:
                    journaled.forget(journaled.of(kind))
            case PlanEntry():
                self._finish = None
                # The first plan after a restart also rolls back, if only to step 0.
                if self._is_restarted or entry.action == Action.RESTORE:
                    self._returns[entry.generation] = entry.resume_step
                self.has_plan = True
                self._is_restarted = False
            case TakenBackEntry(step=step):
                self._returns.pop(entry.generation, None)
                # The entries about these steps describe runs that were discarded.
                journaled.forget(old for old in journaled.of(NonFiniteEntry) if old.step >= step)

    def _add_once(self, at: float, entry: JournalEntry) -> None:
        if entry not in self.journaled:
            self.add_entry(at, entry)

    def _resume_steps(self, plans: Mapping[int, Plan]) -> StepAssembler:
        """Return a `StepAssembler` that continues after the last valid line of steps.jsonl."""
        discarded = tuple(
            (entry.generation, entry.step) for entry in self.journaled.of(TakenBackEntry)
        )
        newest = -1
        has_void = False
        for line in self._recent_steps(discarded):
            if is_void(line.generation, line.step, discarded):
                has_void = True
            else:
                newest = max(newest, line.step)
        if has_void:
            self._remove_void_lines(discarded)
        return StepAssembler(plans, newest, discarded)

    def _recent_steps(self, discarded: DiscardedSteps) -> Iterator[WrittenStep]:
        """Yield the last lines of steps.jsonl, which include all discarded ones. Note damage."""
        path = self.run_dir / STEPS
        with self._reading(STEPS), suppress(FileNotFoundError), path.open("rb") as file:
            start = start_of_recent(file, partial(_is_void_line, discarded, if_damaged=True))
            lines = read_lines(path, WrittenStep, lambda it: self._damage.append(str(it)), start)
            yield from (line for _, line in lines)

    def _discard_steps(self, at: float, generation: int, step: int) -> None:
        """Record a rollback to `step` by plan number `generation`, and remove the undone steps."""
        earlier, void = self._steps.discard_steps(generation, step)
        self._write_steps(earlier)
        self.add_entry(at, TakenBackEntry(generation=generation, step=step, steps=void))
        self._remove_void_lines(self._steps.discarded)

    def _remove_void_lines(self, discarded: DiscardedSteps) -> None:
        """Queue the removal of the discarded steps' lines, after all buffered writes."""
        self._lines.add_cut(WaitingCut(self._steps_file, partial(_is_void_line, discarded)))

    def _write_steps(self, steps: list[CommittedStep]) -> None:
        for committed in steps:
            line = committed.line
            if line.generation > self._resumed:
                resumed = ResumedEntry(generation=line.generation, step=line.step)
                self._add_once(line.at, resumed)
            if line.step_metrics.update_skipped:
                self._add_once(line.at, NonFiniteEntry(step=line.step))
            fields = line.entry()
            self._add_line(self._steps_file, msgspec.json.encode(fields) + b"\n", committed.since)
            self._listener(fields)

    def _add_line(self, file: LineFile, text: bytes, since: int | None) -> None:
        self._lines.add(WaitingLine(file, text, since, is_step=file is self._steps_file))


def _is_void_line(discarded: DiscardedSteps, line: bytes, *, if_damaged: bool = False) -> bool:
    try:
        found = parse(line, WrittenStep, "")
    except DamagedFile:
        return if_damaged
    return is_void(found.generation, found.step, discarded)

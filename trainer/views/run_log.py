"""`everstep logs`: the ranks' lines across a run's plans and launches, with the journal's between.

The journal leads. Before an entry is told, the chosen logs are read up to its moment, so only a
part of each file is in memory.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Final

from everstep.elastic.planning.protection import has_hooks
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import AttemptFailedEntry, FailureEntry
from everstep.elastic.protocol.journal.job import FinishEntry, RestartEntry, StartEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry, RunningEntry
from everstep.elastic.protocol.journal.training import ScriptErrorEntry
from everstep.elastic.run_files.incident import time_of_day
from everstep.elastic.run_files.lines import DamagedFile, lines_backward, parse
from everstep.elastic.run_files.not_started import why_not_started
from everstep.elastic.run_files.output import prefixed
from everstep.elastic.run_files.rank_log import Line, Moment, Phase, RankLog
from everstep.elastic.run_files.run_dir import JOURNAL, launcher_of
from everstep.elastic.run_files.script_output import Repeats
from everstep.elastic.run_files.tail import PART_BYTES, Tail
from everstep.elastic.store.job_clock import HostClocks
from everstep.trainer.views.event_text import Narrator
from everstep.trainer.views.log_sources import Choice, LogSources

JOURNAL_LAG_SECONDS: Final = 1.0
"""How long a new line of a log waits for an earlier event to reach the journal."""
LOG_LAG_SECONDS: Final = 60.0
"""How long a shared file system may hide a line from other hosts."""


def whole(run_dir: Path, choice: Choice) -> Iterator[str]:
    """Yield the log as far as it is written."""
    yield from RunLog(run_dir, choice).read(HostClocks("").wall(), is_last=True)
    if why := why_not_started(run_dir):
        yield prefixed(f"The latest launch has not started the job. {why}")


def followed(run_dir: Path, choice: Choice, pause: Callable[[], None]) -> Iterator[str]:
    """Yield the log from the latest launch until the job ends. Call `pause` between two reads."""
    offset = _latest_restart(run_dir / JOURNAL)
    if offset:
        yield prefixed("This is the log since the latest launch. Without --follow, it has all.")
    log = RunLog(run_dir, choice, offset)
    # Only a job on one node has a launcher, which ends after the last line is written. A look at
    # a free lock takes it for an instant, and could turn a launch away if it were repeated.
    is_alive = launcher_of(run_dir).is_alive
    while is_alive or (is_alive is None and not log.has_ended):
        yield from log.read(HostClocks("").wall(), is_last=False)
        pause()
        if is_alive:
            is_alive = bool(launcher_of(run_dir).is_alive)
    yield from log.read(HostClocks("").wall(), is_last=True)
    if not log.has_ended:
        why = why_not_started(run_dir) or "It has not recorded why, so see its own output."
        yield prefixed(f"The job's launcher is gone. {why}")


def _latest_restart(journal: Path) -> int:
    """Return the offset of the entry with which the run was last launched again, or 0."""
    with suppress(FileNotFoundError), journal.open("rb") as file:
        for offset, line in lines_backward(file):
            with suppress(DamagedFile):
                if isinstance(parse(line, JournalEntry, ""), RestartEntry):
                    return offset
    return 0


class RunLog:
    """A reader of a run's log from the launch at `offset` in the journal. Each read continues."""

    def __init__(self, run_dir: Path, choice: Choice, offset: int = 0) -> None:
        self._choice = choice
        self._journal = Tail(run_dir / JOURNAL, offset, JournalEntry)
        self._unread: list[JournalEntry] = []
        self._sources = LogSources(run_dir / "logs", choice)
        # The logs of the plan before, whose last lines may reach the file after the next plan.
        self._earlier: list[RankLog] = []
        self._said_of_sources = ""
        self._narrator = Narrator()
        self._repeats = Repeats()
        self._generation = 0
        self._phase = Phase.LEAVING
        self._is_finished = False

    @property
    def has_ended(self) -> bool:
        """Whether the journal ends with the job's end, and all of it was told."""
        return self._is_finished and not self._unread

    def read(self, now: float, *, is_last: bool) -> Iterator[str]:
        """Yield the new text, without final line breaks.

        Unless `is_last`, the newest lines and entries wait for the next read, because earlier ones
        may still be on their way to another file.
        """
        while True:
            for entry in self._unread:
                yield from self._tell(entry, now, is_last)
            self._unread = self._journal.read_part(PART_BYTES)
            if not (self._journal.has_more or (is_last and self._unread)):
                break
        if is_last:
            yield from self._lines(self._end_of(Phase.LEAVING), is_whole=True)
        elif not self._unread:
            settled = Moment(self._generation, self._phase, now - JOURNAL_LAG_SECONDS)
            yield from self._lines(settled, is_whole=False)

    def _tell(self, entry: JournalEntry, now: float, is_last: bool) -> Iterator[str]:
        if isinstance(entry, StartEntry | RestartEntry):
            self._narrator = Narrator(sees_steps=has_hooks(entry))
        text = self._narrator.tell(entry)
        ended = self._phase_ended_by(entry)
        if ended is not None:
            yield from self._lines(self._end_of(ended), is_last or ended is Phase.LEAVING)
            if self._phase is Phase.STARTING:
                is_written = isinstance(entry, RunningEntry) and entry.at < now - LOG_LAG_SECONDS
                for gap in self._sources.gaps(is_written=is_written):
                    yield prefixed(f"WARNING: {gap}")
            self._phase = Phase(min(max(self._phase, ended + 1), Phase.LEAVING))
        elif text:
            yield from self._lines(Moment(self._generation, self._phase, entry.at), is_last)
        if isinstance(entry, PlanEntry):
            self._earlier = [source.log for source in self._sources.chosen()]
        self._sources.add(entry)
        yield from map(prefixed, filter(None, self._begin(entry, text)))

    def _phase_ended_by(self, entry: JournalEntry) -> Phase | None:
        """Return the phase whose lines all come before this entry, whatever the clocks say."""
        match entry:
            case StartEntry() | RestartEntry() | PlanEntry() | FinishEntry():
                return Phase.LEAVING
            case RunningEntry(generation=self._generation):
                return Phase.STARTING
            case FailureEntry(generation=self._generation, placed=True, member=str()):
                return Phase.TRAINING
            case ScriptErrorEntry() | AttemptFailedEntry() if entry.generation == self._generation:
                return Phase.TRAINING
        return None

    def _begin(self, entry: JournalEntry, text: str | None) -> tuple[str | None, ...]:
        """Begin the launch, plan or end that an entry stands for, and return what to say of it."""
        match entry:
            case StartEntry() | RestartEntry():
                self._is_finished = False
                self._earlier = []
                self._repeats = Repeats()
                again = " again" if isinstance(entry, RestartEntry) else ""
                return f"The job was launched{again} at {time_of_day(entry.at)}.", text
            case PlanEntry():
                self._is_finished = False
                self._generation = entry.generation
                self._phase = Phase.STARTING
                return text, self._sources.absence()
            case FinishEntry():
                # The launcher starts such a job again at once.
                self._is_finished = entry.unconfirmed is not True
                return text, f"The job has ended ({entry.outcome}): {entry.reason}"
        return (text,)

    def _end_of(self, phase: Phase) -> Moment:
        return Moment(self._generation, phase, inf)

    def _lines(self, until: Moment, is_whole: bool) -> Iterator[str]:
        """Yield the lines of the chosen logs up to a moment, in their order."""
        sources = self._sources.chosen()
        said = " and ".join(map(str, sources))
        if sources and said != self._said_of_sources and self._choice.host is None:
            self._said_of_sources = said
            yield prefixed(f"The next lines are from {said}.")
        logs = dict.fromkeys([*self._earlier, *(source.log for source in sources)])
        each = (_taken(log, until, is_whole) for log in logs)
        for line, log in heapq.merge(*each, key=lambda taken: taken[0].moment):
            text = self._shown(line, log)
            if text is not None:
                yield text

    def _shown(self, line: Line, log: RankLog) -> str | None:
        if self._choice.is_megatrons_log:
            # Most lines of a start have no time, and the filter would take them for old ones.
            at = line.moment.at if line.moment.phase is Phase.TRAINING else 0.0
            return self._repeats.shown(log.path.name, line.text + line.mark, at)
        if line.mark and not line.text:
            return None
        if self._choice.host is None:
            return line.text
        rank = log.rank_in(line.moment.generation)
        label = f"[{log.path.stem}]:" if rank is None else f"[rank{rank}]:"
        # torch labels its own messages in this way.
        return line.text if line.text.startswith(label) else f"{label} {line.text}"


def _taken(log: RankLog, until: Moment, is_whole: bool) -> Iterator[tuple[Line, RankLog]]:
    while (line := log.peek(is_whole=is_whole)) and line.moment <= until:
        yield log.pop(), log

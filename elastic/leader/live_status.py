"""The status of a job as its leader knows it, which needs no storage that works.

A thread reads the run's history once. All that follows comes from the leader's own recorder.
"""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Collection, Sequence
from pathlib import Path

from msgspec.structs import replace

from everstep.elastic.leader.news import Sight
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import StorageAnswersEntry, StorageHangsEntry
from everstep.elastic.protocol.journal.job import FilesWrittenLateEntry, NotifyFailedEntry
from everstep.elastic.protocol.journal.notices import FilesWaitNotice, LauncherNotice
from everstep.elastic.protocol.journal.requests import NotifyTriedEntry, UpdateRequestedEntry
from everstep.elastic.run_files.attention import Attention, Urgency, attention_for
from everstep.elastic.run_files.cached_stats import CachedStats
from everstep.elastic.run_files.flag_record import ARGUMENTS
from everstep.elastic.run_files.flag_texts import texts_of
from everstep.elastic.run_files.job_stats import Condition, JobStats
from everstep.elastic.run_files.redaction import (
    secrets_of_config,
    with_redacted_errors,
    without_secrets,
)
from everstep.elastic.run_files.status import LONGEST_RECOVERY, job_status
from everstep.elastic.run_files.time_breakdown import StepLine

KEPT = 100_000
"""The number of entries and steps that wait for the run's history."""


def read_history(run_dir: Path, now: float) -> CachedStats:
    """Read a run's files. This may take long, raise any exception or hang."""
    history = CachedStats(run_dir)
    history.read(now)
    return history


class LiveStatus:
    """The status of the run `name`, from a term that began at the time `began_at`."""

    def __init__(
        self, name: str, steps: int | None, secrets: Collection[str], began_at: float
    ) -> None:
        self._name = name
        self._steps = steps
        self._secrets = secrets
        self._began_at = began_at
        self._stats = JobStats(since=began_at, last_at=began_at)
        self._early: deque[JournalEntry | StepLine] | None = deque(maxlen=KEPT)
        self._files_problem = self._storage_problem = ""
        self._texts = frozenset[str]()
        self._shown = ""
        self.resume_command: str | None = None

    def hide_texts(self, arguments: Sequence[str], shown: str) -> None:
        """Leave out the text of unknown flags, unless it is part of what must be `shown`."""
        self._shown = shown
        self._texts |= texts_of(arguments, shown)

    def add(self, entry: JournalEntry | StepLine) -> None:
        """Take what the recorder has passed to its listener."""
        match entry:
            case FilesWaitNotice():
                self._files_problem = f"The run's files cannot be written: {entry.problem}"
                return
            case LauncherNotice() | NotifyFailedEntry() | NotifyTriedEntry():
                # These are no sign that the job makes progress.
                return
            case FilesWrittenLateEntry():
                self._files_problem = ""
            case StorageHangsEntry():
                self._storage_problem = f"The storage hangs: {entry.reason}"
            case StorageAnswersEntry():
                self._storage_problem = ""
            case UpdateRequestedEntry():
                self.hide_texts(entry.arguments, self._shown)
        self._count(entry)
        if self._early is not None:
            self._early.append(entry)

    def add_history(self, history: CachedStats) -> None:
        """Put the run's history before all that was added, of which it may have the beginning."""
        early = list(self._early or ())
        self._early = None
        self._stats = history.results
        # A silence counts only from the time at which this leader could have heard something.
        self._stats.last_at = max(self._stats.last_at, self._began_at)
        reader = history.reader
        entries = [(n, it) for n, it in enumerate(early) if isinstance(it, JournalEntry)]
        known = next((n for n, it in reversed(entries) if reader.has_read_entry(it)), -1)
        last_line = reader.position.last_line
        for number, entry in enumerate(early):
            if isinstance(entry, JournalEntry):
                is_new = number > known
            else:
                is_new = (entry["generation"], entry["step"]) > last_line
            if is_new:
                self._count(entry)

    def _count(self, entry: JournalEntry | StepLine) -> None:
        if self._texts and isinstance(entry, JournalEntry):
            # A summary may cut a text in two, after which it would not be found.
            entry = with_redacted_errors(entry, self._texts)
        self._stats.add(entry)

    def sight(self, now: float) -> Sight:
        """Return the job at the time `now`. Other threads may use its status."""
        stats = self._stats
        status = job_status(stats, max(now, stats.last_at), self._steps)
        is_overdue = status.missing_workers and now - stats.last_at >= LONGEST_RECOVERY
        if status.condition is Condition.SILENT and not is_overdue:
            # The leader lives and has found no hang, so this is a start, an evaluation or a save.
            status = replace(
                status, condition=stats.condition, since=stats.since, reason=stats.reason
            )
        problems = tuple(filter(None, (self._files_problem, self._storage_problem)))
        incidents = tuple(map(copy.copy, status.incidents))
        status = replace(status, name=self._name, warnings=problems, incidents=incidents)
        status = replace(status, resume_command=self.resume_command)
        attention = attention_for(status, now)
        if problems and attention.urgency is not Urgency.NOW:
            repair = "Repair the job's storage, or free space on it."
            advice = "" if attention.urgency is Urgency.NONE else attention.advice
            attention = Attention(attention.is_training, Urgency.NOW, f"{repair} {advice}".strip())
        launched_at = stats.started_at or self._began_at
        return Sight(
            status, attention, launched_at, stats.history.incidents, stats.saves.checkpoints
        )

    def public(self, text: str) -> str:
        """Return `text` without the job's secrets. Any thread may call this."""
        updated = dict(self._stats.updated)
        texts = self._texts | texts_of(updated.get(ARGUMENTS, ()), self._shown)
        return without_secrets(text, {*self._secrets, *secrets_of_config(updated), *texts})

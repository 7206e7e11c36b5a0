"""A run's loss spikes, rollbacks and skipped batches, from its journal. The module does no I/O."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from everstep.elastic.protocol.anomalies import AnomalyKind
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.recovery import TakenBackEntry
from everstep.elastic.protocol.journal.training import AnomalyEntry, RollbackEntry
from everstep.elastic.run_files.time_breakdown import StepLine
from everstep.ntp.layout.ranges import Range, merged

SPIKES = (AnomalyKind.SPIKE, AnomalyKind.GRAD_NORM)
KEPT = 64


@dataclass(slots=True)
class SpikeHistory:
    """What status, metrics and the report say about spikes and the job's responses."""

    count: int = 0
    """The number of steps in which a spike was reported."""
    latest: AnomalyEntry | None = None
    since: int | None = None
    """The first step of the spike that still lasts."""
    rollbacks: int = 0
    recent: deque[RollbackEntry] = field(default_factory=lambda: deque(maxlen=KEPT))
    """The latest rollbacks, oldest first."""
    skipped: tuple[Range, ...] = ()
    """The batches that the job has decided, or was asked, to skip."""

    @property
    def latest_rollback(self) -> RollbackEntry | None:
        """The last rollback, if there was one."""
        return self.recent[-1] if self.recent else None

    @property
    def skipped_count(self) -> int:
        """The number of skipped batches."""
        return sum(map(len, self.skipped))

    def add(self, entry: JournalEntry) -> None:
        """Account for a journal entry."""
        match entry:
            case AnomalyEntry() if entry.kind in SPIKES:
                # Each rerun of a step has an entry.
                self.count += self.latest is None or self.latest.step != entry.step
                self.latest = entry
            case RollbackEntry():
                self.skipped = merged((*self.skipped, *entry.skipped))
                if not entry.only_skips:
                    self.rollbacks = self.rollbacks + 1
                    self.recent.append(entry)
            case TakenBackEntry() if self.since is not None and entry.step <= self.since:
                self.since = None

    def add_step(self, line: StepLine) -> None:
        """Account for the latest line of steps.jsonl."""
        self.since = line.get("spike_since")

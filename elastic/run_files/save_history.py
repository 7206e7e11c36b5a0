"""A run's saves and the states that it has on disk, from its journal. The module does no I/O."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from everstep.elastic.protocol.journal.checkpoints import (
    CheckpointEntry,
    CheckpointGivenUpEntry,
    SnapshotWrittenEntry,
)
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.training import StepsCorruptEntry

KEPT = 256


@dataclass(slots=True)
class SaveHistory:
    """What status, metrics and notifications say about checkpoints and written snapshots."""

    checkpoints: deque[CheckpointEntry] = field(default_factory=lambda: deque(maxlen=KEPT))
    """The latest checkpoints that are not known to be corrupt, oldest first."""
    snapshot: SnapshotWrittenEntry | None = None
    """The snapshot on disk, unless a checkpoint or a rollback has superseded it."""
    failed: CheckpointGivenUpEntry | None = None
    """The latest failed save, if none has succeeded since."""

    @property
    def latest(self) -> CheckpointEntry | None:
        """The newest of these checkpoints."""
        return self.checkpoints[-1] if self.checkpoints else None

    def add(self, entry: JournalEntry) -> None:
        """Account for a journal entry."""
        match entry:
            case CheckpointEntry():
                self.checkpoints.append(entry)
                self.failed = None
                if self.snapshot and self.snapshot.step <= entry.step:
                    self.snapshot = None
            case CheckpointGivenUpEntry():
                self.failed = entry
            case SnapshotWrittenEntry():
                self.snapshot = entry
            case StepsCorruptEntry():
                if self.snapshot and self.snapshot.step >= entry.step:
                    self.snapshot = None
                kept = (saved for saved in self.checkpoints if saved.step < entry.step)
                self.checkpoints = deque(kept, maxlen=KEPT)

"""What a script's own files mean for the states that a job loads and saves. This module is pure."""

from __future__ import annotations

from everstep.elastic.controller.base.events import Effect
from everstep.elastic.protocol.journal.checkpoints import NoSnapshotsEntry, OwnFilesEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.messages import OwnFilesObserved
from everstep.elastic.protocol.own_files import OwnFiles
from everstep.elastic.protocol.snapshots import SnapshotId


class OwnFilesReports:
    """The ranks' reports on such files."""

    def __init__(self) -> None:
        self.latest = OwnFiles()
        self._entries: list[OwnFilesEntry] = []

    def record(self, report: OwnFilesObserved) -> list[Effect]:
        """Journal a report, unless it repeats the one before."""
        before = self.latest
        if report.own == before:
            return []
        self.latest = report.own
        entry = OwnFilesEntry(generation=report.generation, step=report.step, own=report.own)
        self._entries.append(entry)
        why = report.own.why_no_snapshots
        if why in ("", before.why_no_snapshots):
            return [entry]
        return [NoSnapshotsEntry(generation=report.generation, reason=why, saves=True), entry]

    def overrule(self, generation: int, step: int) -> list[Effect]:
        """Forget the doubts, which the ranks of this plan no longer report on."""
        if not (self.latest.why_no_snapshots or self.latest.lacks_in_extra_saves):
            return []
        self.latest = OwnFiles(files=self.latest.files, reset_at=self.latest.reset_at)
        return [OwnFilesEntry(generation=generation, step=step, own=self.latest)]

    def recall(self, journaled: Journaled, first_generation: int | None) -> None:
        """Restore what earlier leaders knew, given the first plan of this launch if it has one."""
        self._entries = journaled.of(OwnFilesEntry)
        for entry in self._entries:
            if first_generation is not None and entry.generation >= first_generation:
                self.latest = entry.own

    def explain(self, entry: NoSnapshotsEntry) -> bool:
        """Return whether an entry comes from these reports, which also say when it ends."""
        return any(entry.reason == each.own.why_no_snapshots for each in self._entries)

    def rule_out(self, snapshot: SnapshotId) -> bool:
        """Return whether a snapshot is known to lack the script's state."""
        return any(entry.rules_out(*snapshot) for entry in self._entries)

"""An index of the journal entries that must be written only once.

The active controller writes to the store first and to the journal second, and may be lost between
the two. Its successor therefore repeats the entries that may be missing, except for those in this
index.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import TypeVar, cast

from msgspec.structs import replace

from everstep.elastic.protocol.journal.checkpoints import CheckpointEntry
from everstep.elastic.protocol.journal.entry import EntryId, JournalEntry
from everstep.elastic.protocol.journal.failures import SnapshotNotLoadedEntry
from everstep.elastic.protocol.journal.job import RestartEntry
from everstep.elastic.protocol.journal.recovery import PlanEntry, ResumedEntry, TakenBackEntry

Kind = TypeVar("Kind", bound=JournalEntry)


def without_layout(plan: PlanEntry) -> PlanEntry:
    """Return a plan's entry without the fields that grow with the cluster."""
    return replace(plan, degrees=(), batch_split=(), slots={})


class Journaled:
    """An index of the journal entries that are written only once, which have an `identity`.

    Entries about plans are kept without their layouts.
    """

    def __init__(self, entries: Iterable[JournalEntry] = ()) -> None:
        self._entries: defaultdict[type[JournalEntry], dict[EntryId, JournalEntry]] = defaultdict(
            dict
        )
        self._untrained: list[TakenBackEntry] | None = None
        """The rollbacks since a restart or an unloadable snapshot, or None once the job trains."""
        self._has_failed_load = False
        for entry in entries:
            self.add(entry)

    def __contains__(self, entry: JournalEntry) -> bool:
        """Return whether the same event has already been written to the journal."""
        return entry.identity in self._entries[type(entry)]

    def of(self, kind: type[Kind]) -> list[Kind]:
        """Return the indexed journal entries of one event type, in the order of writing."""
        return cast("list[Kind]", list(self._entries[kind].values()))

    def add(self, entry: JournalEntry) -> None:
        """Remember a journal entry so that it is not written twice, unless it may repeat."""
        if isinstance(entry, PlanEntry):
            entry = without_layout(entry)
        if (identity := entry.identity) is not None:
            self._entries[type(entry)][identity] = entry
        match entry:
            case RestartEntry():
                self.forget_failed_start()
                self._untrained = []
                self._has_failed_load = False
            case SnapshotNotLoadedEntry():
                self._untrained = self._untrained or []
                self._has_failed_load = True
            case TakenBackEntry() if self._untrained is not None:
                self._untrained.append(entry)
            case ResumedEntry() | CheckpointEntry():
                self._untrained = None

    def forget_failed_start(self) -> None:
        """Forget that the latest start went back to its first step, if it never trained from there.

        A start that loads successfully moves newer states aside, so any that are left still count.
        The same goes for a job that went back because its snapshot did not load.
        """
        if rollbacks := self._untrained:
            first = rollbacks[0].step
            self.forget(it for it in rollbacks if it.step == first or self._has_failed_load)

    def forget(self, entries: Iterable[JournalEntry]) -> None:
        """Remove journal entries from the index, so that they can be written again."""
        for entry in entries:
            self._entries[type(entry)].pop(entry.identity or (), None)

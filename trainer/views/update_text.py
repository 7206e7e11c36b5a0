"""Log lines about live updates, for `everstep update` and the job's output."""

from __future__ import annotations

from msgspec.structs import asdict

from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.requests import (
    SettingsChangedEntry,
    UpdateAppliedEntry,
    UpdateCheckedEntry,
    UpdateRefusedEntry,
    UpdateRequestedEntry,
    UpdateRevertedEntry,
    UpdateSkippedEntry,
)
from everstep.health.formatting import with_period

_SENTENCES: dict[type[JournalEntry], str] = {
    UpdateRequestedEntry: "A worker is checking update {id} while training continues",
    UpdateSkippedEntry: "Update {id} changes nothing: {reason}",
    UpdateRefusedEntry: "Update {id} is refused, and training continues unchanged: {reason}",
    UpdateAppliedEntry: "Update {id} is applied, starting with {first}",
    UpdateRevertedEntry: (
        "Update {id} failed, so the job repeats {first} with its old command: {reason}\n{traceback}"
    ),
}


def sentence_of(entry: JournalEntry) -> str | None:
    """Return the log line for a journal entry about `everstep update`, or None if it has none."""
    if isinstance(entry, UpdateCheckedEntry) and entry.changes:
        lines = [f"  {change}" for change in entry.changes]
        return "\n".join([f"Update {entry.id} changes:", *lines])
    if isinstance(entry, SettingsChangedEntry):
        return f"Update {entry.id} has set {', '.join(entry.changed)}."
    words = {}
    if isinstance(entry, UpdateAppliedEntry | UpdateRevertedEntry):
        # Megatron counts its iterations from 1.
        words = {"first": f"iteration {entry.step + 1}"}
    text = _SENTENCES.get(type(entry), "").format(**asdict(entry), **words).strip()
    return with_period(text) if text else None

"""The journal's entries about updates as sentences, for `everstep update` and the job's output."""

from __future__ import annotations

from msgspec.structs import asdict

from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.requests import (
    UpdateAppliedEntry,
    UpdateCheckedEntry,
    UpdateRefusedEntry,
    UpdateRequestedEntry,
    UpdateRevertedEntry,
    UpdateSkippedEntry,
)

_SENTENCES: dict[type[JournalEntry], str] = {
    UpdateRequestedEntry: (
        "a worker checks update {id} while the job trains, which takes a moment"
    ),
    UpdateSkippedEntry: "update {id} changes nothing, as {reason}",
    UpdateRefusedEntry: "update {id} is refused, and the job trains on: {reason}",
    UpdateAppliedEntry: "update {id} is applied, from {first} on",
    UpdateRevertedEntry: (
        "update {id} failed, so the job repeats {first} with its old {command}: "
        "{reason}\n{traceback}"
    ),
}


def sentence_of(entry: JournalEntry) -> str | None:
    """What an entry says; None if it is not about an update, or has nothing to say."""
    if isinstance(entry, UpdateCheckedEntry) and entry.changes:
        lines = [f"  {change}" for change in entry.changes]
        return "\n".join([f"update {entry.id} changes:", *lines, entry.diff]).strip()
    words = {}
    if isinstance(entry, UpdateAppliedEntry | UpdateRevertedEntry):
        # Megatron counts its iterations from 1.
        words = {"first": f"iteration {entry.step + 1}", "command": "command"}
        if entry.loop == "everstep":
            words = {"first": f"step {entry.step}", "command": "settings"}
    return _SENTENCES.get(type(entry), "").format(**asdict(entry), **words).strip() or None

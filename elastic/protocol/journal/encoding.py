"""Conversion between journal entries and the JSON lines of journal.jsonl."""

import json
from collections.abc import Mapping
from functools import reduce
from operator import or_
from typing import Any, Final

import msgspec

from everstep.elastic.protocol.journal import (
    checkpoints,
    failures,
    job,
    recovery,
    requests,
    training,
)
from everstep.elastic.protocol.journal.earlier_releases import (
    RetiredEntry,
    in_current_form,
    is_retired,
)
from everstep.elastic.protocol.journal.entry import JournalEntry, UnknownEntry

SUBJECTS: Final = (job, failures, recovery, checkpoints, training, requests)
"""The modules that define the events of the journal."""
EVENTS: Final[Mapping[str, type[JournalEntry]]] = {
    str(kind.__struct_config__.tag): kind
    for module in SUBJECTS
    for kind in vars(module).values()
    if kind in JournalEntry.__subclasses__()
}
"""The class of each journal event that this version knows, by the event's name."""
ENTRY_DECODER: Final[msgspec.json.Decoder[JournalEntry]] = msgspec.json.Decoder(
    reduce(or_, EVENTS.values())
)
"""A fast decoder for journal lines of known events. `entry_from_json` also accepts unknown events.
"""


def entry_to_json(entry: JournalEntry) -> dict[str, Any]:
    """Return the JSON object of a journal entry, which begins with `at` and `event`."""
    return {"at": entry.at, **msgspec.to_builtins(entry)}


def encode_entry(entry: JournalEntry) -> bytes:
    """Return a journal entry as a line of journal.jsonl, with its line break."""
    fields = entry_to_json(entry)
    try:
        return msgspec.json.encode(fields) + b"\n"
    except UnicodeEncodeError:
        # A file name that is not UTF-8 must not end the leader. Its invalid bytes become "?".
        text = json.dumps(fields, ensure_ascii=False, separators=(",", ":"))
        return text.encode(errors="replace") + b"\n"


def entry_from_json(fields: Mapping[str, Any]) -> JournalEntry:
    """Build a journal entry from its JSON object, ignoring unknown fields.

    Raises msgspec.ValidationError if a field is missing or has the wrong type.
    """
    fields = in_current_form(fields)
    event = fields.get("event")
    if is_retired(fields):
        return msgspec.convert({"at": fields.get("at"), "name": event}, RetiredEntry)
    if isinstance(event, str) and event in EVENTS:
        return msgspec.convert(fields, EVENTS[event])
    return msgspec.convert({"at": fields.get("at"), "name": event}, UnknownEntry)

"""Recognizes the journal entries that only releases up to 0.9 wrote, mostly in their frozen loop.

None of them changes a run's steps, incidents or outcome, so readers pass over them. Only the blame
of a GPU still counts.
"""

from collections.abc import Mapping
from typing import Any, Final

from everstep.elastic.protocol.journal.entry import JournalEntry

_RETIRED: Final = (
    "callback_output",
    "checkpoint_interval",
    "checkpoint_skipped",
    "disks_awaited",
    "error_counted",
    "groups_not_kept",
    "last_checkpoint_awaited",
    "replicas_differ",
    "runs_compared",
)


class RetiredEntry(JournalEntry, frozen=True, kw_only=True, tag="retired"):
    """A journal entry of an event that is no longer written."""

    name: str
    """The name of the event in the journal."""


def is_retired(fields: Mapping[str, Any]) -> bool:
    """Return whether the JSON object of a journal entry is to be read as a `RetiredEntry`."""
    return fields.get("event") in _RETIRED or fields.get("activity") == "running_callback"


def in_current_form(fields: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the JSON object of a journal entry as this release would write it, if it would."""
    match fields:
        # Several GPUs may be all the suspects, up to the whole job, of which 0.9 banned only a few.
        case {"event": "error_counted", "has_repeated": True, "gpus": [_]}:
            return {**fields, "event": "gpus_blamed", "is_on_trial": False}
        case _:
            return fields

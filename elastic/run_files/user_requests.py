"""The journal entry that says who has made a request. Pure."""

from __future__ import annotations

from typing import Final

from everstep.elastic.protocol.journal.requests import UserRequestEntry
from everstep.elastic.protocol.messages import (
    CheckpointRequested,
    DrainRequested,
    HealRequested,
    NewFault,
    RollbackRequested,
    ScaleRequested,
    StopRequested,
)
from everstep.elastic.protocol.profiles import ProfileRequested
from everstep.elastic.protocol.updates import SettingsRequested, TrialRequested, UpdateRequested

MAX_NAME_LENGTH: Final = 64
TRIAL: Final = "status --notify"


def entry_of_request(message: object, revision: int = 0) -> UserRequestEntry | None:
    """Return the entry for a message, or None unless it is a request that names its user."""
    match message:
        case StopRequested():
            return _entry(message.user, "stop", "", revision)
        case DrainRequested():
            command = "drain" if message.reason else "drain --undo"
            return _entry(message.user, command, f"node{message.node}", revision)
        case ScaleRequested():
            return _entry(message.user, "scale", message.id, revision)
        case TrialRequested():
            return _entry(message.user, TRIAL, message.id, revision)
        case UpdateRequested() | SettingsRequested():
            return _entry(message.user, "update", message.id, revision)
        case RollbackRequested():
            return _entry(message.user, "rollback", message.id, revision)
        case CheckpointRequested():
            return _entry(message.user, "checkpoint save", message.id, revision)
        case ProfileRequested():
            return _entry(message.user, "profile", str(message.id), revision)
        case NewFault():
            return _entry(message.user, "inject", str(message.fault), revision)
        case HealRequested():
            return _entry(message.user, "inject heal", str(message.fault), revision)
    return None


def _entry(user: str, command: str, subject: str, revision: int) -> UserRequestEntry | None:
    name = "".join(filter(str.isprintable, user[:MAX_NAME_LENGTH]))
    if not name:
        return None
    return UserRequestEntry(user=name, command=command, subject=subject, revision=revision)

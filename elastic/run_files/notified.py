"""The record of what `notify.command` has been told, and of what it has yet to get.

The store has it for the next leader, and the run directory has a copy for the next launch.
"""

from __future__ import annotations

from contextlib import suppress
from enum import StrEnum
from pathlib import Path

import msgspec

from everstep.elastic.run_files.attention import Urgency
from everstep.elastic.run_files.incident import time_of_day
from everstep.elastic.run_files.lines import replace_file

FILE = "logs/notified.json"
SHOWN_SECONDS = 86400.0
"""How long the status shows a failure of the command, since no later message may come to end it."""


class Event(StrEnum):
    """The occasion of a message."""

    URGENCY = "urgency"
    INCIDENT = "incident"
    CHECKPOINT = "checkpoint"
    END = "end"
    TRIAL = "trial"


class Message(msgspec.Struct, frozen=True):
    """One run of the command, which is due at the time `at`, or has last failed then."""

    at: float
    event: Event
    urgency: Urgency
    summary: str
    is_routine: bool = False
    iteration: int | None = None
    """The iteration of the checkpoint that this message hands over."""
    failures: int = 0


class Notified(msgspec.Struct, frozen=True):
    """What a run has put into messages. All times are on the job's clock."""

    urgency: Urgency = Urgency.NONE
    incidents_until: float = 0.0
    """The incidents up to this time are told, except those that are `awaited`."""
    awaited: tuple[float, ...] = ()
    """The times of older incidents that were still open."""
    checkpoints_until: float = 0.0
    last_checkpoint: tuple[int, int] | None = None
    """The generation and the step of this launch's last checkpoint."""
    sent_at: tuple[float, ...] = ()
    """The times of the latest messages that were not routine."""
    outbox: tuple[Message, ...] = ()
    """The messages whose command has not finished."""
    ended_at: float | None = None
    """When the end of the launch was told."""
    is_closed: bool = False
    """Whether the launch has stopped waiting for its last commands."""
    problem: str = ""
    """How the command has failed, until it succeeds for a message of the same kind."""
    is_problem_routine: bool = False
    failed_at: float = 0.0


def write_notified(run_dir: Path, record: Notified) -> None:
    """Replace the run's copy, if the directory allows."""
    with suppress(OSError):
        (run_dir / FILE).parent.mkdir(exist_ok=True)
        replace_file(run_dir / FILE, msgspec.json.encode(record))


def read_notified(run_dir: Path) -> Notified | None:
    """Return the run's copy, or None if it has no readable one."""
    with suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode((run_dir / FILE).read_bytes(), type=Notified)
    return None


def notify_problem(run_dir: Path, now: float) -> str | None:
    """Return how the run's command has failed, if that is still of interest at the time `now`."""
    record = read_notified(run_dir)
    if record is None or not record.problem or now - record.failed_at > SHOWN_SECONDS:
        return None
    return f"{time_of_day(record.failed_at)}: {record.problem}"

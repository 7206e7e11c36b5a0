"""The deadlines after which a worker counts as failed, and how they are learned.

This module is pure. The settings are declared once, with their units, in the `health` section of
the configuration (`HealthConfig`). This package may not import that class, so it reads the settings
through the protocols below.

A fixed deadline for an activity of the training thread is either too short for a large model or
useless for a small one. The deadline is therefore a multiple of the longest recent duration. It has
a floor, below which it would only measure noise, and a generous initial value. A false alarm costs
a recovery, while a late alarm only costs time, so the deadlines err on the long side.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Protocol

from everstep.health.formatting import counted, duration


class LivenessSettings(Protocol):
    """The settings for hang detection. The `health` section of the configuration documents them."""

    @property
    def heartbeat_seconds(self) -> float: ...
    @property
    def heartbeat_timeout_seconds(self) -> float: ...
    @property
    def stopped_timeout_seconds(self) -> float: ...
    @property
    def spawn_timeout_seconds(self) -> float: ...
    @property
    def progress_floor_seconds(self) -> float: ...
    @property
    def progress_factor(self) -> float: ...
    @property
    def progress_initial_seconds(self) -> float: ...
    @property
    def data_timeout_seconds(self) -> float: ...


def look_seconds(settings: LivenessSettings) -> float:
    """Return the interval at which an agent checks its workers, to notice a stopped one in time."""
    return min(settings.heartbeat_seconds, settings.stopped_timeout_seconds / 2)


STORAGE_LOOKS = 4
"""The number of looks for which news of storage that hangs stays valid, unless it is repeated."""


def storage_look_seconds(settings: LivenessSettings) -> float:
    """Return the interval at which an agent looks for storage that hangs, ahead of any deadline."""
    return min(settings.heartbeat_timeout_seconds, settings.progress_floor_seconds, 30.0) / 6


def overdue_seconds(settings: LivenessSettings) -> float:
    """Return after how many seconds a missing heartbeat is suspicious, and not merely late."""
    return 2 * settings.heartbeat_seconds


@dataclass(frozen=True, slots=True)
class Deadline:
    """A time limit in `seconds`, with a `basis` that tells users where the number comes from."""

    seconds: float
    basis: str


def patience_after_hangs(settings: LivenessSettings, step: int, hung: Collection[int]) -> float:
    """Return the least time for any wait in `step`, after plans were ended in the steps `hung`.

    A wait that outlasts its deadline twice may only be long, and torchrun would sit it out. So from
    the third attempt on, each has four times the patience, until the job has got past that step.
    """
    # A rank may have been one step ahead of what it had reported.
    hangs = sum(step <= each + 1 for each in hung)
    return settings.progress_initial_seconds * 4.0 ** min(hangs - 1, 10) if hangs > 1 else 0.0


def progress_deadline(settings: LivenessSettings, durations: Collection[float]) -> Deadline:
    """Return an activity's deadline from its recent `durations`, in seconds and in any order.

    The deadline is `progress_factor` times the longest duration, but at least
    `progress_floor_seconds`. Without any durations it is `progress_initial_seconds`.
    """
    if not durations:
        return Deadline(
            settings.progress_initial_seconds, "initial value, no duration measured yet"
        )
    longest = max(durations)
    factor = f"{settings.progress_factor:g}"
    last = counted(len(durations), "duration")
    basis = f"{factor} x {duration(longest)}, the longest of the last {last}"
    learned = settings.progress_factor * longest
    if learned < settings.progress_floor_seconds:
        return Deadline(settings.progress_floor_seconds, f"the minimum, as it exceeds {basis}")
    return Deadline(learned, basis)

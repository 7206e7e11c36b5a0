"""How long to wait before something counts as failed, and how much of that is learned.

Pure. What a person may set is declared once, with its unit, in the section `health` of the
configuration (`HealthConfig`, which this package may not import); its readers here take that object
as one of the protocols below.

A fixed limit on an activity of the training thread is either too short for a large model or
useless for a small one. So the limit follows the run: a multiple of the longest recent duration,
but at least a floor below which only noise would be measured, and a generous value while nothing
is known. A false alarm costs a recovery, a late one costs only time: where in doubt, it is late.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Protocol

from everstep.health.formatting import duration
from everstep.health.heartbeat import Activity


class LivenessSettings(Protocol):
    """The settings of the section `health` that liveness reads; they are described there."""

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
    @property
    def callback_timeout_seconds(self) -> float: ...


class QuarantineSettings(Protocol):
    """The settings of the section `health` that quarantine reads; they are described there."""

    @property
    def flap_window_seconds(self) -> float: ...
    @property
    def quarantine_seconds(self) -> float: ...
    @property
    def quarantine_max_seconds(self) -> float: ...


def look_seconds(settings: LivenessSettings) -> float:
    """An agent looks at its workers this often: often enough to see a stop in time."""
    return min(settings.heartbeat_seconds, settings.stopped_timeout_seconds / 2)


def overdue_seconds(settings: LivenessSettings) -> float:
    """Silence that one late heartbeat does not explain."""
    return 2 * settings.heartbeat_seconds


@dataclass(frozen=True, slots=True)
class Deadline:
    """Seconds that something may take, and where that number comes from, for a person to read."""

    seconds: float
    basis: str


def user_code_deadline(settings: LivenessSettings, activity: Activity) -> Deadline:
    """How long a worker may wait for data, or run a callback. It is never learned: a data set may
    be fast for days, and then open a new shard."""
    if activity is Activity.DATA:
        return Deadline(settings.data_timeout_seconds, "health.data_timeout_seconds")
    return Deadline(settings.callback_timeout_seconds, "health.callback_timeout_seconds")


def progress_deadline(settings: LivenessSettings, durations: Collection[float]) -> Deadline:
    """The deadline that recent `durations` (seconds, any order) of an activity justify.

    `progress_factor` times the longest of them, but at least `progress_floor_seconds`; without any,
    `progress_initial_seconds`.
    """
    if not durations:
        return Deadline(settings.progress_initial_seconds, "initial value, nothing learned yet")
    longest = max(durations)
    factor, last = f"{settings.progress_factor:g}", len(durations)
    basis = f"{factor} x the longest of the last {last}, {duration(longest)}"
    learned = settings.progress_factor * longest
    if learned < settings.progress_floor_seconds:
        return Deadline(settings.progress_floor_seconds, f"floor, above {basis}")
    return Deadline(learned, basis)

"""The heartbeats in which a worker reports its progress. This module is pure.

A heartbeat's arrival shows that the process is alive. A separate thread sends it, so it arrives
even while the training thread is blocked. Its content shows whether the training thread makes
progress: the current activity and its duration.

That duration is divided into *own time* and *waits*. A worker waits while it depends on others: in
a collective, in a receive, or for the rendezvous store. It also waits while the host waits for its
GPU, which may be inside a collective. All other time is own time. A slow or dead worker makes all
its peers wait, but adds nothing to their own time. Too much own time therefore shows that the
worker itself hangs.

Heartbeats carry durations and never timestamps, so clocks need not agree.

`ActivityLog` is the worker's side. The training thread writes to it, and the heartbeat thread reads
it without a lock. This is safe because the current span and its list of timestamps are replaced in
one assignment, and because appending to a list, copying it, and deque operations are atomic.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

import msgspec

from everstep.health.events import DeviceId
from everstep.health.hangs import StackSnapshot

RECENT_SPANS = 64
"""The number of an activity's latest durations from which its hang timeout is learned."""
UNLIMITED_SECONDS = 365 * 86400.0
"""The patience for work that may take any time."""
DEFAULT_TIMEOUT_SECONDS = 600.0
"""The collective timeout of a script whose flags are unknown."""


class Activity(StrEnum):
    """The phases that a training thread reports in heartbeats. AWAITING_PLAN has no deadline."""

    AWAITING_PLAN = "awaiting_plan"
    VALIDATION = "validation"
    COMPUTING = "computing"
    GRADIENT_SYNC = "gradient_sync"
    VOTE = "vote"
    OPTIMIZER = "optimizer"
    REBUILD = "rebuild"
    RESHARD = "reshard"
    DATA = "waiting_for_data"
    SAVING = "saving"
    AWAITING_STEP = "awaiting_step"
    """A reduced-TP guest replica waits for the full-TP replicas, which may evaluate or save."""


@dataclass(frozen=True, slots=True)
class Span:
    """One uninterrupted period of a training thread's activity, either finished or in progress."""

    activity: Activity
    step: int
    generation: int
    cold: bool
    """Whether this period is part of a recovery or of the first step after one. Caches are cold and
    buffers are new then, so its duration does not predict later ones."""
    own_seconds: float
    """The time in this period during which the training thread was not waiting."""
    longest_wait_seconds: float
    """The longest single wait that has ended, or 0 if there was none."""


class Heartbeat(msgspec.Struct, frozen=True):
    """A report that the worker process number `incarnation` on `device` is alive."""

    device: DeviceId
    incarnation: int
    current: Span
    waiting_seconds: float | None
    """The duration of the training thread's current wait, or None if it is not waiting."""
    finished: tuple[Span, ...]
    """The periods of activity that ended since the previous heartbeat, oldest first."""
    stack_snapshot: StackSnapshot | None = msgspec.field(default=None, name="whereabouts")
    """The worker's stack, which is sent if no period of activity has ended."""
    patience_seconds: float = 0.0
    """The time before which the worker never counts as hung, even if it falls silent. A rank sets
    it outside a training step, and for long work on the host within one."""
    timeout_seconds: float = 0.0
    """The wait after which a rank counts as hung despite its patience, if some rank's
    collective has timed out. It is 0 for a worker without a rank."""
    longest_timeout_seconds: float = 0.0
    """The longest timeout of such a rank's process groups, which it reads during a long wait."""


class _Running(NamedTuple):
    """The training thread's current activity, which `began` at a time on the worker's clock."""

    activity: Activity
    step: int
    generation: int
    cold: bool
    began: float


_Account = tuple[_Running, list[float]]
"""The current period of activity (span), with the alternating start and end times of its waits. An
odd number of times means that a wait is in progress."""


def _span(running: _Running, readings: Sequence[float], until: float) -> Span:
    """Return the working time and the longest wait of the current activity, up to the time `until`.

    A wait for other ranks that is still in progress counts toward neither.
    """
    waits = [end - begin for begin, end in zip(readings[::2], readings[1::2], strict=False)]
    own_until = readings[-1] if len(readings) % 2 else until
    return Span(
        running.activity,
        running.step,
        running.generation,
        running.cold,
        own_seconds=own_until - running.began - sum(waits),
        longest_wait_seconds=max(waits, default=0.0),
    )


class ActivityLog:
    """The log of one training thread's activities. `now` is the worker's monotonic time.

    Only one thread at a time may call `begin`, `wait` and `resume`, and any other may call
    `heartbeat`. A wait starts with ``wait(now)`` and ends with ``resume(now)``. Waits are never
    nested.
    """

    def __init__(self, device: DeviceId, incarnation: int, now: float) -> None:
        self._device = device
        self._incarnation = incarnation
        # Each finished span with its wait times and its end. `heartbeat` calls `_span` later.
        self._finished: deque[tuple[_Running, list[float], float]] = deque(
            maxlen=RECENT_SPANS * len(Activity)
        )
        self._turn_to(_Running(Activity.AWAITING_PLAN, 0, 0, True, now))

    def begin(
        self, activity: Activity, step: int, now: float, *, generation: int, cold: bool
    ) -> None:
        """End the current activity, and start the given one."""
        running, readings = self._account
        assert len(readings) % 2 == 0, f"{running.activity} ended inside a wait"
        self._finished.append((running, readings, now))
        self._turn_to(_Running(activity, step, generation, cold, now))

    def heartbeat(self, now: float) -> Heartbeat:
        """Return the heartbeat to send now. Each finished activity is reported only once."""
        ended = [self._finished.popleft() for _ in range(len(self._finished))]
        finished = tuple(_span(*entry) for entry in ended)
        running, growing = self._account
        readings = growing.copy()
        current = _span(running, readings, now)
        waiting = now - readings[-1] if len(readings) % 2 else None
        return Heartbeat(self._device, self._incarnation, current, waiting, finished)

    def _turn_to(self, running: _Running) -> None:
        readings: list[float] = []
        self._account: _Account = running, readings
        # A step has dozens of waits, and Python code between two kernels runs with cold caches.
        # A Python function would take several microseconds for each call.
        self.wait: Callable[[float], None] = readings.append
        self.resume: Callable[[float], None] = readings.append

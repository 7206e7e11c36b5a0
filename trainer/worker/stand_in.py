"""Heartbeats that a worker sends on behalf of its rank, while the rank is busy and holds the GIL.

Some extensions hold the GIL while they build a data index, or spin in a kernel launch that waits
for another rank. Such a rank sends no heartbeats, but is not at fault. It is therefore reported as
waiting, and stall detection ends it if the wait lasts too long. A rank that is silent and uses no
CPU is stopped or deadlocked. No heartbeats are sent for such a rank, and its agent kills it as
hung.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from msgspec import structs

from everstep.health.heartbeat import Heartbeat

MIN_CPU_SHARE: Final = 0.1
"""The smallest fraction of a core that a busy rank uses. Waiting for the GIL uses about 0.01."""
LATE_SECONDS: Final = 1.5
PLACE: Final = "a call that holds Python's lock"


class StandIn:
    """Builds heartbeats on behalf of a rank that is too busy to send its own.

    The rank normally sends a heartbeat every `interval` seconds. It may hold the GIL for at least
    `patience` seconds, since it might be compiling. This class does no I/O.
    """

    def __init__(self, interval: float, patience: float = 0.0) -> None:
        self._interval = interval
        self.patience = patience
        self._heard: tuple[Heartbeat, float] | None = None
        self._looked_at = self._cpu_seconds = 0.0

    def heard(self, heartbeat: Heartbeat, now: float) -> None:
        """Record a heartbeat that the rank has sent."""
        self._heard = heartbeat, now

    def is_blocked(self, now: float) -> bool:
        """Return whether the rank's heartbeat is so late that some thread must hold the GIL."""
        return self._heard is not None and now - self._heard[1] > self._interval + LATE_SECONDS

    def heartbeat(self, now: float, cpu_seconds: float) -> Heartbeat | None:
        """Return a substitute heartbeat if the rank is silent but still uses the CPU, or None.

        `cpu_seconds` is the CPU time that the rank has used since it started.
        """
        is_busy = cpu_seconds - self._cpu_seconds >= MIN_CPU_SHARE * (now - self._looked_at)
        self._looked_at = now
        self._cpu_seconds = cpu_seconds
        if self._heard is None or not is_busy:
            return None
        last, heard_at = self._heard
        if now - heard_at < 1.5 * self._interval or last.stack_snapshot is None:
            return None
        # A guest may have started a step since its last heartbeat.
        where = replace(last.stack_snapshot, stack=(PLACE,), begun={}, awaits_step=False)
        waited = last.waiting_seconds or 0.0
        return structs.replace(
            last,
            waiting_seconds=waited + now - heard_at,
            finished=(),
            patience_seconds=max(last.patience_seconds, self.patience),
            timeout_seconds=max(last.timeout_seconds, waited + self.patience),
            stack_snapshot=replace(where, unfinished={}, is_waiting=True, exceeded_timeout=0.0),
        )

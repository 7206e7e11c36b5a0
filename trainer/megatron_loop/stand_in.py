"""Heartbeats that a worker sends for its rank, while that is busy and holds Python's lock.

Some extensions keep the lock while they build a data index, or spin in a kernel launch that waits
for another rank. Such a rank sends no heartbeats, and is not to blame. So it is reported as
waiting, and a stall ends it if that lasts. A rank that is silent and uses no CPU is stopped or
deadlocked; nobody speaks for it, and its agent kills it as hung.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from msgspec import structs

from everstep.health.heartbeat import Heartbeat

LEAST_CPU_SHARE: Final = 0.1
"""Threads that wait for the lock use about a hundredth of a core."""
PLACE: Final = "a call that holds Python's lock"


class StandIn:
    """For one rank, whose heartbeats are `interval` seconds apart. Pure."""

    def __init__(self, interval: float) -> None:
        self._interval = interval
        self._heard: tuple[Heartbeat, float] | None = None
        self._looked_at = self._cpu_seconds = 0.0

    def heard(self, heartbeat: Heartbeat, now: float) -> None:
        """The rank has sent a heartbeat."""
        self._heard = heartbeat, now

    def heartbeat(self, now: float, cpu_seconds: float) -> Heartbeat | None:
        """What to send for the rank, if anything; it has used `cpu_seconds` since its start."""
        is_busy = cpu_seconds - self._cpu_seconds >= LEAST_CPU_SHARE * (now - self._looked_at)
        self._looked_at, self._cpu_seconds = now, cpu_seconds
        if self._heard is None or not is_busy:
            return None
        last, heard_at = self._heard
        if now - heard_at < 1.5 * self._interval or last.stack_snapshot is None:
            return None
        # A guest may have taken up a step since.
        where = replace(last.stack_snapshot, stack=(PLACE,), begun={}, awaits_step=False)
        return structs.replace(
            last,
            waiting_seconds=(last.waiting_seconds or 0.0) + now - heard_at,
            finished=(),
            stack_snapshot=replace(where, is_waiting=True),
        )

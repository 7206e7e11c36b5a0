"""Hang detection for a command that sends no heartbeats. This module is pure.

All that shows from outside is whether its processes are stopped, and whether it prints. As in
`health.liveness`, time counts only while the watcher itself runs, so a job that was suspended as a
whole has been neither stopped nor silent.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple


class StoppedProcess(NamedTuple):
    """A process in state T. Under a tracer it often is, but its CPU time then still grows."""

    pid: int
    cpu_seconds: float


class Signs(NamedTuple):
    """Whether a command has printed nothing for too long, and which process is stopped for good."""

    is_silent: bool = False
    stopped_pid: int | None = None


class CommandWatch:
    """Watches one run of a command on one GPU. Its caller wakes up every `tick_seconds`."""

    def __init__(
        self, stopped_seconds: float, silent_seconds: float, tick_seconds: float, now: float
    ) -> None:
        self._tick_seconds = tick_seconds
        self.set_limits(stopped_seconds, silent_seconds)
        self._looked_at = now
        self._stopped_for: dict[StoppedProcess, float] = {}
        self._written = -1
        self._silent_for = 0.0
        self._signs = Signs()

    def set_limits(self, stopped_seconds: float, silent_seconds: float) -> None:
        """Change the timeouts. What has passed of them still counts."""
        self._stopped_seconds = stopped_seconds
        self._silent_seconds = silent_seconds
        self._interval = min(stopped_seconds, silent_seconds) / 5
        self._longest_gap = self._interval + self._tick_seconds

    def is_due(self, now: float) -> bool:
        """Return whether it is time to `look`."""
        return now >= self._looked_at + self._interval

    def look(self, now: float, written: int, stopped: Iterable[StoppedProcess]) -> Signs | None:
        """Return the signs of a hang if they have changed. `written` counts the output's bytes."""
        passed = min(now - self._looked_at, self._longest_gap)
        before = self._stopped_for
        self._stopped_for = {it: before[it] + passed if it in before else 0.0 for it in stopped}
        self._silent_for = self._silent_for + passed if written == self._written else 0.0
        self._looked_at = now
        self._written = written
        late = (it.pid for it, took in self._stopped_for.items() if took >= self._stopped_seconds)
        signs = Signs(self._silent_for >= self._silent_seconds, min(late, default=None))
        has_changed = signs != self._signs
        self._signs = signs
        return signs if has_changed else None

"""The job's clock, whose times stay comparable even if the hosts' wall clocks are adjusted.

A host's wall clock can jump by minutes at any time, when NTP corrects it or a paused virtual
machine resumes. The monotonic clock never jumps and is shared by all processes of a host, but its
origin is arbitrary and changes with every boot. So the job's first process on a host records the
wall-clock time of that origin in the store, under the host's boot ID. Every process on the host
counts from the recorded time, even if it starts after the wall clock was adjusted. Job time is
therefore in seconds since the epoch, according to the host's wall clock when the host joined.

On one host, the difference between two times is exactly the elapsed time, excluding any time for
which the machine was suspended. Between hosts, the difference is off by the skew of their wall
clocks when they joined. Later adjustments have no effect.

All decisions use this clock or a monotonic clock. A lint rule forbids the wall clock elsewhere.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

from everstep.elastic.protocol.keys import boot_key
from everstep.elastic.store.port import AlreadyExists, Store

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


@dataclass(frozen=True, slots=True)
class HostClocks:
    """A host's monotonic clock and wall clock, in seconds, and the ID of its current boot."""

    boot: str
    monotonic: Callable[[], float] = time.monotonic
    wall: Callable[[], float] = time.time  # noqa: TID251


@dataclass(frozen=True, slots=True)
class JobClock:
    """The job's clock on one host. `booted_at` is the job time when the monotonic clock was 0."""

    host: HostClocks
    booted_at: float

    def now(self) -> float:
        """Return the job time in seconds since the epoch. Unlike the wall clock, it never jumps."""
        return self.booted_at + self.host.monotonic()

    def wall_ahead(self) -> float:
        """Return how many seconds the wall clock was moved forward since the host joined the job.

        The value is only for readers of the run's files. No decision may depend on it.
        """
        return self.host.wall() - self.now()


async def join_clock(store: Store, job: str, host: HostClocks | None = None) -> JobClock:
    """Return the job's clock on this host, which all its processes share until it reboots."""
    host = host or HostClocks(_boot())
    key = boot_key(job, host.boot)
    while (noted := await store.get(key)) is None:
        # Another process on this host may create the key first.
        with suppress(AlreadyExists):
            await store.create(key, repr(host.wall() - host.monotonic()).encode())
    return JobClock(host, float(noted))


def _boot() -> str:
    try:
        return BOOT_ID.read_text().strip()
    except OSError:
        # Some sandboxes have no boot ID. Each process there reads the wall clock for itself.
        return uuid4().hex

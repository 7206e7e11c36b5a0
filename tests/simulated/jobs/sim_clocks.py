"""The clocks of a simulated host.

The monotonic clock began at some time, another one on each host, so that its readings mean nothing
elsewhere. The wall clocks of all hosts agree nearly, until a fault sets one.
"""

from __future__ import annotations

from random import Random

from clock import Clock

from everstep.elastic.store.job_clock import HostClocks, JobClock, join_clock
from everstep.elastic.store.port import Store

SKEW_SECONDS = 0.05
"""By so much wall clocks differ at most that nobody has set."""


class SimClocks:
    """The clocks of the host `name`. `job` is the job's clock there, once the host has joined."""

    def __init__(self, clock: Clock, name: str) -> None:
        self.name = name
        self.job: JobClock | None = None
        self._clock = clock
        # Not the run's own random numbers, which are the same whatever the clocks show.
        rng = Random(f"{clock.seed} {name}")
        self._up_since = -1e6 * rng.random()
        self._ahead = SKEW_SECONDS * (rng.random() - 0.5)

    def monotonic(self) -> float:
        """Seconds since the host started."""
        return self._clock.now - self._up_since

    def wall(self) -> float:
        """What the host takes for the time of the world."""
        return self._clock.now + self._ahead

    def set_wall(self, seconds: float) -> None:
        """Put the wall clock forward, or back if `seconds` are below 0."""
        self._ahead += seconds

    async def join(self, store: Store, job: str) -> JobClock:
        """As each process does that is started."""
        self.job = await join_clock(store, job, HostClocks(self.name, self.monotonic, self.wall))
        return self.job

    def now(self) -> float:
        """The time of the job, in the processes of a host that has joined it."""
        assert self.job is not None, self.name
        return self.job.now()

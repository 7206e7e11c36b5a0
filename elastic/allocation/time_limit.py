"""The end of a Slurm allocation, before which the job saves without needing a signal."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping

from everstep.elastic.allocation import slurm
from everstep.elastic.config.manual import MANUAL
from everstep.elastic.linux.threads import in_thread
from everstep.elastic.store.job_clock import HostClocks

END_TIME = "SLURM_JOB_END_TIME"
"""The variable with the end as a Unix time. Before Slurm 23.02, the batch script must set it."""
MARGIN_SECONDS = 30.0
"""The time that a job needs to exit and requeue, once it has saved."""
MIN_NOTICE_SECONDS = 120.0
UNKNOWN = (
    "The time limit is unknown, so the job saves before it only on a signal. Export "
    f"{END_TIME} in the batch script ({MANUAL}/slurm.md#the-batch-script)."
)


class TimeLimit:
    """The time that remains of an allocation. Only the constructor reads the wall clock."""

    def __init__(self, environment: Mapping[str, str], clocks: HostClocks) -> None:
        self._job = slurm.job_id(environment)
        self._now = clocks.monotonic
        self._began_at = self._now()
        self._wall_offset = clocks.wall() - self._began_at
        self._ends_at = math.inf
        self.is_known = bool(environment.get(END_TIME))
        if environment.get(END_TIME, "").isdecimal():
            self._ends_at = int(environment[END_TIME]) - self._wall_offset

    @property
    def used(self) -> float:
        """The seconds since this node started."""
        return self._now() - self._began_at

    @property
    def left(self) -> float:
        """The seconds until the limit."""
        return self._ends_at - self._now()

    @property
    def end_time(self) -> int:
        """The limit as Slurm has given it. It must be finite."""
        return round(self._ends_at + self._wall_offset)

    def notice(self, grace_seconds: float) -> float:
        """Return how long before the limit the job saves. A short allocation must train too."""
        wanted = max(MIN_NOTICE_SECONDS, grace_seconds + MARGIN_SECONDS)
        return min(wanted, (self._ends_at - self._began_at) / 4)

    def is_near(self, grace_seconds: float) -> bool:
        """Return whether it is time to save."""
        return self.left <= self.notice(grace_seconds)

    def refresh(self) -> None:
        """Ask Slurm, since an administrator or a suspension may have moved the limit."""
        end = slurm.end_time(self._job)
        if end is not None:
            self._ends_at = end - self._wall_offset
            self.is_known = True

    async def until_notice(
        self, grace_seconds: float, poll_seconds: float | None, leads: Callable[[], Awaitable[bool]]
    ) -> None:
        """Wait until it is time to save. In the meantime, only a node that `leads` asks Slurm."""
        while not self.is_near(grace_seconds):
            remaining = self.left - self.notice(grace_seconds)
            await asyncio.sleep(min(remaining, poll_seconds or math.inf))
            if self.is_near(grace_seconds) or await leads():
                await in_thread(self.refresh)

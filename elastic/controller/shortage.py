"""Decides how long a recovery waits for missing workers or nodes. This module is pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from everstep.elastic.checkpoint.manifest import Tier
from everstep.elastic.controller.events import Effect
from everstep.elastic.protocol.journal.recovery import DisksAwaitedEntry

if TYPE_CHECKING:
    from everstep.elastic.controller.generations import Job


class Shortage:
    """The logic that delays a recovery until new workers start or lost nodes return.

    A lost node is worth waiting for if its local disk has shards of a newer checkpoint.
    """

    def __init__(self, job: Job) -> None:
        self._job = job
        self.since: float | None = None
        """The time at which the wait began. The next plan resets it."""

    def awaits_workers(self, now: float) -> bool:
        """Return whether the job has lost all its training workers and should wait for new ones."""
        job = self._job
        alive = job.members.alive()
        if job.involved() & alive:
            return False
        return self.may_get_workers(now, 0.0 if alive else job.limits.corroboration_seconds)

    def may_get_workers(self, now: float, unannounced_seconds: float) -> bool:
        """Return whether a job with too few workers should wait for more and resume from disk.

        Right after a worker fails, its node may not yet have reported whether it is starting a
        replacement. The job waits up to `unannounced_seconds` for that report.
        """
        job = self._job
        if not job.saves.is_on or job.members.complete:
            return False
        if self.since is None:
            self.since = now
        waits = unannounced_seconds
        if job.members.may_grow:
            waits = job.shape.return_seconds or job.limits.spawn_timeout_seconds
        return now < self.since + waits

    def await_disks(self, resume_step: int, now: float) -> list[Effect] | None:
        """Wait for a lost node to return, if its local disk has part of a newer checkpoint.

        Without that node, the job resumes at `resume_step`. Returns None if the job should not
        wait. Nobody knows whether a node will return, so the job waits for as long as it would take
        to repeat the lost steps. That loses at most twice as much time as the best choice in
        hindsight (the ski-rental rule: A. R. Karlin et al., "Competitive snoopy caching", 1988).
        """
        job = self._job
        newest = job.tiers[Tier.LOCAL].newest
        if newest is None or newest.step < resume_step or not job.members.lacks_agent:
            return None
        seconds = (newest.step + 1 - resume_step) * job.saves.step_seconds
        seconds = min(seconds, job.limits.spawn_timeout_seconds)
        if self.since is None:
            self.since = now
            return [DisksAwaitedEntry(step=newest.step, resume_step=resume_step, seconds=seconds)]
        return [] if now < self.since + seconds else None

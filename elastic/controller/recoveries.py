"""The limits on the number of a job's recoveries. This module is pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from everstep.elastic.controller.generations import Job

NEVER = -2
"""A step number that differs from every last committed step."""


class Recoveries:
    """A counter of a job's recoveries from failures, which enforces the limits on their number."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self.first_generation = min(job.plans, default=job.generation)
        self.fruitless = 0
        """The number of recoveries in a row without a committed step."""
        self._newest_at_announcement = -1

    def count(self, cause: str, urgent: bool) -> str | None:
        """Count a new recovery, and return the reason to halt if it exceeds a limit."""
        job = self._job
        if job.generation - self.first_generation > job.limits.max_recoveries:
            return (
                f"{cause}, after {job.limits.max_recoveries} recoveries; "
                "raise health.max_recoveries to continue"
            )
        # An announcement that replaces an unplanned one belongs to the same recovery.
        if not job.is_announced:
            newest = job.commits.newest
            stuck = urgent and newest == self._newest_at_announcement
            self.fruitless = self.fruitless + 1 if stuck else 0
            if urgent:
                for saves in job.tiers.values():
                    saves.record_failure()
            self._newest_at_announcement = newest
        if self.fruitless > job.limits.max_fruitless_recoveries:
            return (
                f"{cause}, after {job.limits.max_fruitless_recoveries} recoveries in a row "
                "without a committed step; see the journal and the workers' logs for the cause"
            )
        return None

    def forget_fruitless(self) -> None:
        """Reset the count of consecutive recoveries after which the job committed no step.

        Call this when the next recovery will differ from the failed ones, for example by loading an
        older checkpoint.
        """
        self.fruitless, self._newest_at_announcement = 0, NEVER

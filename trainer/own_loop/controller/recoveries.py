"""The limits on the number of recoveries on everstep's loop. This module is pure."""

from __future__ import annotations

from collections import defaultdict

from everstep.elastic.config.health import HealthConfig

SIZE_ATTEMPTS = 2
"""The number of plans at a new job size that may fail before their first step. A single failure may
be bad luck."""
NEVER = -2
"""A step number that differs from every last committed step."""


class Recoveries:
    """A counter of a job's recoveries from failures, which enforces the limits on their number."""

    def __init__(self, limits: HealthConfig, first_generation: int) -> None:
        self._limits = limits
        self.first_generation = first_generation
        self.fruitless = 0
        """The number of recoveries in a row without a committed step."""
        self._newest_at_announcement = -1
        self._failed_at_size: defaultdict[int, set[int]] = defaultdict(set)

    def gives_up_size(self, change: int, generation: int) -> bool:
        """Count a plan that failed after this `change` of size, and return whether to go back."""
        self._failed_at_size[change].add(generation)
        return len(self._failed_at_size[change]) >= SIZE_ATTEMPTS

    def count(self, urgent: bool, committed: int) -> None:
        """Count a new recovery. `committed` is the job's last committed step."""
        stuck = urgent and committed == self._newest_at_announcement
        self.fruitless = self.fruitless + 1 if stuck else 0
        self._newest_at_announcement = committed

    def are_too_many(self, generation: int) -> bool:
        """Return whether beginning `generation` exceeds health.max_recoveries."""
        return generation - self.first_generation > self._limits.max_recoveries

    def exceeded(self, cause: str, generation: int) -> str | None:
        """Return the reason to halt if the recovery that begins `generation` exceeds a limit."""
        limits = self._limits
        if self.are_too_many(generation):
            return (
                f"{cause}, after {limits.max_recoveries} recoveries; "
                "raise health.max_recoveries to continue"
            )
        if self.fruitless > limits.max_fruitless_recoveries:
            return (
                f"{cause}, after {limits.max_fruitless_recoveries} recoveries in a row "
                "without a committed step; see the journal and the workers' logs for the cause"
            )
        return None

    def forget_fruitless(self) -> None:
        """Reset the count of consecutive recoveries after which the job committed no step.

        Call this when the next recovery will differ from the failed ones, for example by loading an
        older checkpoint.
        """
        self.fruitless, self._newest_at_announcement = 0, NEVER

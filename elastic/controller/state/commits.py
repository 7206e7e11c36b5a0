"""The last committed step of each worker in the current plan. This module is pure."""

from __future__ import annotations

from everstep.elastic.protocol.topology import Member


class Commits:
    """A record of the last step that each worker has committed.

    `placed` are the workers that train. `steps` has the last known committed step of each, and
    `newest` is the highest of those, or `before` if there is none.
    """

    def __init__(
        self, placed: frozenset[Member], steps: dict[Member, int], before: int = -1
    ) -> None:
        self.steps = steps
        self.newest = max(steps.values(), default=before)
        self.trained = -1
        """The last step that the workers have reported between two snapshots, before its commit."""
        self._placed = placed

    def record_trained(self, step: int) -> None:
        """Record that the workers have finished `step`, which a failure may still undo."""
        self.trained = max(self.trained, step)

    def record_commit(self, member: Member, step: int) -> None:
        """Record that a training worker committed `step`, unless a later commit of it is known."""
        known = self.steps.get(member, -1)
        if step <= known or member not in self._placed:
            return
        self.steps[member] = step
        self.newest = max(self.newest, step)

"""The last committed step of each worker in the current plan. This module is pure.

For every worker report, the controller needs the latest step and whether the job is complete. A job
may have a hundred thousand workers, so both values are updated incrementally.
"""

from __future__ import annotations

from collections.abc import Iterator

from everstep.elastic.protocol.topology import Member


class Commits:
    """A record of the last step that each worker has committed.

    `placed` are the workers that train, and `last` is the job's final step. `steps` has each
    worker's last known committed step, or -1 if it has none. The attribute `newest` is the highest
    step in `steps`, or the argument `before` if `steps` is empty.
    """

    def __init__(
        self, placed: frozenset[Member], steps: dict[Member, int], last: int, before: int = -1
    ) -> None:
        self.steps = steps
        self.newest = max(steps.values(), default=before)
        self._placed = placed
        self._last = last
        self._done = sum(step >= last for step in steps.values()) if self.newest >= last else 0

    @property
    def complete(self) -> bool:
        """Whether all training workers have committed the job's last step."""
        return 0 < len(self._placed) == self._done

    @property
    def unfinished(self) -> Iterator[Member]:
        """A lazy iterator over the training workers that have not committed the last step."""
        return (m for m in self._placed if self.steps.get(m, -1) < self._last)

    def record_commit(self, member: Member, step: int) -> None:
        """Record that a training worker committed `step`, unless a later commit of it is known."""
        known = self.steps.get(member, -1)
        if step <= known or member not in self._placed:
            return
        self.steps[member] = step
        self.newest = max(self.newest, step)
        self._done += known < self._last <= step

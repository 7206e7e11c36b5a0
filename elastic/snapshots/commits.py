"""The rules for when a rank takes a snapshot, and when that snapshot is committed.

This module does no I/O. Every rank has a `Commits` and gives it the same vote results, so all ranks
make the same decisions.

After each step, a rank casts a vote that is counted in the background, and reads the result of the
previous vote. That result is already available, because no rank can finish a step that another rank
has not started. So the ranks agree one step late, without waiting for each other.

A rank's vote lists its pending snapshots that are not yet on two nodes. A snapshot that no rank
lists is committed, which frees the memory of all older snapshots. A rank has three snapshot buffers
(slots): for the committed snapshot, the snapshot being voted on, and the new snapshot. If the
network is too slow, no slot is free, and the step gets no snapshot.
"""

from __future__ import annotations

from collections.abc import Collection

SLOTS = 3


class Commits:
    """One rank's record of its pending and committed (safely copied) snapshots, under one plan.

    Snapshots are identified by their step numbers.
    """

    def __init__(self) -> None:
        self.committed: int | None = None
        self._slots: dict[int, int] = {}
        self._voted_on: tuple[int, ...] = ()

    @property
    def under_way(self) -> tuple[int, ...]:
        """The steps whose snapshots were taken but are not committed, oldest first."""
        return tuple(step for step in self._slots if step != self.committed)

    def begin_vote(self) -> tuple[int, ...]:
        """Begin the ranks' vote on committing snapshots, and return the steps that it covers."""
        self._voted_on = self.under_way
        return self._voted_on

    def count(self, incomplete: Collection[int]) -> int | None:
        """Commit the newest snapshot that all ranks voted complete. Return its step or None."""
        complete = [step for step in self._voted_on if step not in incomplete]
        self._voted_on = ()
        if not complete:
            return None
        self.committed = newest = max(complete)
        self._slots = {step: slot for step, slot in self._slots.items() if step >= newest}
        return newest

    def take_slot(self, step: int) -> int | None:
        """Reserve and return a free buffer (slot) for the snapshot of `step`, or else None."""
        free = sorted(set(range(SLOTS)).difference(self._slots.values()))
        if not free:
            return None
        self._slots[step] = free[0]
        return free[0]

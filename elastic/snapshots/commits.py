"""When a rank takes a snapshot, and when that snapshot counts as committed.

Pure. Every rank has a `Commits` and feeds it the same results, so all decide alike.

After each step a rank casts a ballot, which is counted in the background, and reads the result of
the ballot before. That result is there already, as no rank can finish a step that another one has
not begun. So ranks agree without waiting for each other, one step late.

A ballot says which of the snapshots under way are not on two nodes yet. One that no rank names is
committed, and frees the memory of all older ones. A rank has memory for three: the committed one,
the one that the vote is about, and the new one. If the network is too slow none is free, and the
step gets no snapshot.
"""

from __future__ import annotations

from collections.abc import Collection

SLOTS = 3


class Commits:
    """The snapshots of one rank in one generation, each named by its step."""

    def __init__(self) -> None:
        self.committed: int | None = None
        self._slots: dict[int, int] = {}
        self._voted_on: tuple[int, ...] = ()

    @property
    def under_way(self) -> tuple[int, ...]:
        """The snapshots that were taken and are not committed, oldest first."""
        return tuple(step for step in self._slots if step != self.committed)

    def begin_vote(self) -> tuple[int, ...]:
        """The snapshots that the next ballot is about."""
        self._voted_on = self.under_way
        return self._voted_on

    def count(self, incomplete: Collection[int]) -> int | None:
        """Take the result of that vote; returns the snapshot that it commits, if any."""
        complete = [step for step in self._voted_on if step not in incomplete]
        self._voted_on = ()
        if not complete:
            return None
        self.committed = newest = max(complete)
        self._slots = {step: slot for step, slot in self._slots.items() if step >= newest}
        return newest

    def take_slot(self, step: int) -> int | None:
        """The slot for a snapshot of `step`; None if all are in use."""
        free = sorted(set(range(SLOTS)).difference(self._slots.values()))
        if not free:
            return None
        self._slots[step] = free[0]
        return free[0]

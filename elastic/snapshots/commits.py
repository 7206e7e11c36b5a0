"""The rules for when a rank takes a snapshot, and when that snapshot is committed.

This module does no I/O. Every rank has a `Commits` and gives it the same vote results, so all ranks
make the same decisions.

After each step, a rank casts a vote that is counted in the background, and reads the result of the
previous vote. That result is already available, because no rank can finish a step that another rank
has not started. So the ranks agree one step late, without waiting for each other.

A rank's vote lists its pending snapshots that are not yet on two nodes. A snapshot that no rank
lists is committed, which makes the memory of all older snapshots available. A rank has two snapshot
buffers (slots), for the committed snapshot and the new one. While every step gets a snapshot, it
needs a third for the one being voted on. If the network is too slow, no slot is free, and the step
gets no snapshot.

A job that rolls back after loss spikes also keeps some committed snapshots for longer, in further
slots. It takes two of these *older snapshots* for one to be old enough at all times.

The steps between two snapshots may get *local copies*, which are snapshots without a backup. They
commit nothing, but a recovery that has lost no node loads one. A second `Commits` gives them slots
of their own by the same rule, so none is overwritten before all ranks have a newer one.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

SLOTS = 3
MIN_SLOTS = 2
"""With a single buffer, a new snapshot would overwrite the only safe one."""
OLDER_SLOTS = 2
MAX_SLOTS = SLOTS + OLDER_SLOTS
LOCAL_SLOTS = range(MAX_SLOTS, MAX_SLOTS + SLOTS)
ALL_SLOTS = range(LOCAL_SLOTS.stop)


class Commits:
    """One rank's record of its pending and committed (safely copied) snapshots, under one plan.

    Snapshots are identified by their step numbers. The plan begins with `first_step`, and keeps an
    older snapshot every `older_every` steps, or none if that is 0. Its slots have the `numbers`.
    """

    def __init__(
        self, older_every: int = 0, first_step: int = 0, numbers: Sequence[int] = range(MAX_SLOTS)
    ) -> None:
        self._numbers = numbers
        self.committed: int | None = None
        self.most_slots = SLOTS
        """The number of buffers that fit into host memory, besides those of older snapshots."""
        self.buffers: tuple[int, ...] = ()
        """The slots that have memory, in the order in which they got it."""
        self.may_have_third = True
        """A plan begins with the buffers of the last one, or allocates them ahead."""
        self._older: dict[int, int] = {}
        self._older_every = older_every
        self._next_older = first_step + older_every - 1
        self._keeps_older = older_every > 0
        self._slots: dict[int, int] = {}
        self._voted_on: tuple[int, ...] = ()
        self.awaits_slot = False
        """Whether the loaded snapshot is in a buffer that the plan reuses after a commit."""

    @property
    def usable_slots(self) -> int:
        """The number of buffers that pending and committed snapshots may take at present."""
        return min(self.most_slots, SLOTS - (self.awaits_slot and self.committed is None))

    @property
    def under_way(self) -> tuple[int, ...]:
        """The steps whose snapshots were taken but are not committed, oldest first."""
        return tuple(step for step in self._slots if step != self.committed)

    @property
    def older(self) -> tuple[int, ...] | None:
        """The steps of this plan's older snapshots, or None if even earlier plans' must go."""
        return tuple(self._older) if self._keeps_older else None

    @property
    def needs_memory(self) -> bool:
        """Whether the vote that has begun may make the plan keep its first older snapshot."""
        return not self._older and any(map(self._is_due, self._voted_on))

    def give_up_earlier_plans(self) -> None:
        """Have the first commit free the older snapshots of earlier plans too."""
        self._keeps_older = False

    def begin_vote(self) -> tuple[int, ...]:
        """Begin the ranks' vote on committing snapshots, and return the steps that it covers."""
        self._voted_on = self.under_way
        return self._voted_on

    def count(self, incomplete: Collection[int], *, lacks_memory: bool = False) -> int | None:
        """Commit the newest snapshot that all ranks voted complete. Return its step or None.

        `lacks_memory` says that some rank has voted against older snapshots.
        """
        complete = [step for step in self._voted_on if step not in incomplete]
        self._voted_on = ()
        if not complete:
            return None
        self.committed = newest = max(complete)
        self._slots = {step: slot for step, slot in self._slots.items() if step >= newest}
        if self._is_due(newest):
            self._next_older = newest + self._older_every
            self._keeps_older = not lacks_memory
            if self._keeps_older:
                older = *self._older.items(), (newest, self._slots[newest])
                self._older = dict(older[-OLDER_SLOTS:])
        return newest

    def _is_due(self, step: int) -> bool:
        return self._older_every > 0 and step >= self._next_older

    def take_slot(self, step: int, most: int = SLOTS) -> int | None:
        """Reserve and return a free buffer (slot) for the snapshot of `step`, or else None.

        With it, pending and committed snapshots take at `most` so many.
        """
        if len(self._slots) >= min(most, self.usable_slots):
            return None
        taken = self._taken
        slot: int = next(it for it in (*self.buffers, *self._numbers) if it not in taken)
        if slot not in self.buffers:
            self.buffers += (slot,)
        self._slots[step] = slot
        self.may_have_third |= len(self._slots) > MIN_SLOTS
        return slot

    def abandon_under_way(self) -> None:
        """Never commit the pending snapshots. Nothing may still be writing or sending them."""
        self._slots = {step: slot for step, slot in self._slots.items() if step == self.committed}

    def has_idle_third(self, needed: int) -> bool:
        """Return whether to `give_up_third` now, if the snapshots have `needed` so many buffers."""
        # Until then, a buffer of the last plan may be waiting for its slot.
        is_settled = self.committed is not None and self.most_slots >= MIN_SLOTS
        return self.may_have_third and is_settled and needed < SLOTS and not self.under_way

    def give_up_third(self) -> tuple[int, ...]:
        """Return the slots whose memory is still needed. No snapshot may be under way."""
        assert not self.under_way
        self.may_have_third = False
        taken = self._taken
        spare = min(self.most_slots, MIN_SLOTS) + len(self._older) - len(taken)
        # The first buffers are pinned, whereas the last may be one that a node has refused.
        idle = [it for it in dict.fromkeys((*self.buffers, *self._numbers)) if it not in taken]
        kept = (*taken, *idle[:spare])
        self.buffers = tuple(it for it in self.buffers if it in kept)
        return kept

    @property
    def _taken(self) -> set[int]:
        return {*self._slots.values(), *self._older.values()}

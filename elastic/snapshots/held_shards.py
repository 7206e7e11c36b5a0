"""A node's record of the snapshot shards that it holds, and of which shards may still change.

This module does no I/O. A shard is one rank's part of a snapshot. It is stored in one of the rank's
snapshot buffers (slots) on the rank's own node, and in the slot with the same ID on the backup
(buddy) node.

The planner chooses a snapshot from the nodes' reports, and must not miss a committed snapshot. So a
node locks out (fences) the ranks of earlier recovery generations at the moment it reports. Those
ranks may still be alive, but they cannot add, overwrite or drop a shard on this node. A step is
committed only after both nodes have accepted each of its shards, so a committed step appears in
both nodes' reports.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Generic, NamedTuple, TypeVar

from everstep.elastic.protocol.messages import StepDone
from everstep.elastic.protocol.snapshots import HeldSnapshot, SnapshotId
from everstep.elastic.snapshots.commits import OLDER_SLOTS

Content = TypeVar("Content")


class SlotId(NamedTuple):
    """The ID of a snapshot buffer. Its `number` is one of `commits.ALL_SLOTS`."""

    generation: int
    rank: int
    number: int


class Refused(ConnectionError):
    """A snapshot writer requested a change that is not allowed."""


@dataclass(frozen=True, slots=True)
class _Shard(Generic[Content]):
    snapshot: SnapshotId
    world_size: int
    content: Content


class HeldShards(Generic[Content]):
    """The complete snapshot shards that one agent process holds in its node's memory.

    Writers call `clear`, `add` and `release`, which raise Refused once their recovery generation is
    locked out (fenced). The agent calls `fence` and `keep`. `steps_in` finds the reports of the
    steps that a shard has recorded.
    """

    def __init__(self, steps_in: Callable[[Content], Iterable[StepDone]] = lambda _: ()) -> None:
        self._steps_in = steps_in
        self.generation = 0
        """All generations before this one are fenced."""
        self._held: dict[SlotId, _Shard[Content]] = {}
        self._committed = SnapshotId(0, -1)
        self._needed: set[SnapshotId | None] = set()
        """The snapshots from which the job would continue after a failure."""
        self._older: set[SnapshotId] = set()
        """The snapshots that are kept for a rollback, also those of earlier plans."""

    def __contains__(self, slot: SlotId) -> bool:
        return slot in self._held

    def clear(self, slot: SlotId) -> None:
        """Forget the shard in a snapshot buffer (slot) that is about to be overwritten."""
        self.admit(slot.generation)
        shard = self._held.get(slot)
        if shard is None:
            return
        # A rank may reuse a slot before its `release` arrives, but only if a newer shard is here.
        if shard.snapshot == self._committed and not any(
            other.rank == slot.rank and held.snapshot > shard.snapshot
            for other, held in self._held.items()
        ):
            raise Refused(
                f"slot {slot.number} of rank {slot.rank} holds the committed snapshot of step "
                f"{shard.snapshot.step}, which must not be overwritten"
            )
        del self._held[slot]

    def add(self, slot: SlotId, step: int, world_size: int, content: Content) -> None:
        """Record that a snapshot buffer now contains a rank's complete shard for `step`.

        The buffer must have been cleared before it was filled.
        """
        self.admit(slot.generation)
        if slot in self._held:
            raise Refused(
                f"slot {slot.number} of rank {slot.rank} still holds the snapshot of step "
                f"{self._held[slot].snapshot.step}"
            )
        snapshot = SnapshotId(slot.generation, step)
        if snapshot >= self._committed:
            self._held[slot] = _Shard(snapshot, world_size, content)

    def release(self, committed: SnapshotId, older: Iterable[int] | None = None) -> None:
        """Drop the shards of all ranks from before the `committed` snapshot.

        The snapshots of the steps `older` stay, and in turn replace those that earlier plans kept.
        With None, none stays.
        """
        self.admit(committed.generation)
        self.generation = committed.generation
        if committed < self._committed:
            # Another rank is ahead, and knows better what to keep.
            return
        self._committed = committed
        self._needed = {committed}
        known = self._older | {SnapshotId(committed.generation, step) for step in older or ()}
        self._older = set() if older is None else set(sorted(known)[-OLDER_SLOTS:])
        self._held = {
            slot: shard
            for slot, shard in self._held.items()
            if shard.snapshot >= committed or shard.snapshot in self._older
        }

    def drop_older(self) -> None:
        """Drop the snapshots that are only kept for a rollback."""
        dropped = self._older - self._needed
        self._older = set()
        self._held = {slot: it for slot, it in self._held.items() if it.snapshot not in dropped}

    def admit(self, generation: int) -> None:
        """Raise Refused if a newer plan has replaced the writer's plan, number `generation`."""
        if generation < self.generation:
            raise Refused(
                f"generation {generation} is over, because generation {self.generation} was "
                "announced"
            )

    def fence(self, generation: int) -> tuple[HeldSnapshot, ...]:
        """Reject further writes from plans older than number `generation`.

        Returns the snapshots that this node holds from those plans, the oldest first.
        """
        self.generation = max(self.generation, generation)
        return self._list(lambda slot, _: slot.generation < generation)

    def _list(self, counts: Callable[[SlotId, Content], bool]) -> tuple[HeldSnapshot, ...]:
        ranks: dict[tuple[SnapshotId, int], set[int]] = {}
        for slot, shard in self._held.items():
            if counts(slot, shard.content):
                ranks.setdefault((shard.snapshot, shard.world_size), set()).add(slot.rank)
        return tuple(self._describe(*key, ranks[key]) for key in sorted(ranks))

    def _describe(self, snapshot: SnapshotId, world_size: int, ranks: set[int]) -> HeldSnapshot:
        # Only the last rank has the loss.
        last = self.find(snapshot, world_size - 1)
        steps = () if last is None else self._steps_in(last)
        results = tuple(done.step_metrics.as_result(done.step) for done in steps)
        return HeldSnapshot(snapshot, world_size, tuple(sorted(ranks)), results)

    def freeze(self) -> tuple[HeldSnapshot, ...]:
        """Lock out all writers, and return the snapshots that a resume may need, oldest first."""
        self.generation = max([self.generation, *(slot.generation + 1 for slot in self._held)])
        return self.needed()

    def needed(
        self, counts: Callable[[SlotId, Content], bool] = lambda *_: True
    ) -> tuple[HeldSnapshot, ...]:
        """Return the snapshots that a resume may need, oldest first, with the shards that count."""
        held = self._list(counts)
        return tuple(it for it in held if it.snapshot not in self._older - self._needed)

    def keep(self, generation: int, *kept: SnapshotId | None) -> None:
        """Drop the snapshots of plans older than number `generation`, except those in `kept`.

        Those for a rollback stay too, unless the new plan goes back to before them.
        """
        if generation < self.generation:
            # This plan is stale. The next plan may rely on any snapshot that was reported since.
            return
        self.generation = generation
        # The plan's ranks may have committed a snapshot before a buddy node hears of the plan.
        if self._committed.generation < generation:
            last = max((snapshot.step for snapshot in kept if snapshot), default=-1)
            self._needed = set(kept)
            self._older = {it for it in self._older if it.step <= last}
        self._held = {
            slot: shard
            for slot, shard in self._held.items()
            if slot.generation >= generation or shard.snapshot in (*kept, *self._older)
        }

    def find(self, snapshot: SnapshotId, rank: int) -> Content | None:
        """Return the content of a rank's shard of `snapshot`, or None if the node lacks it."""
        for slot, shard in self._held.items():
            if (shard.snapshot, slot.rank) == (snapshot, rank):
                return shard.content
        return None

    def drop(self, snapshot: SnapshotId, rank: int) -> None:
        """Forget a corrupted shard."""
        self._held = {
            slot: shard
            for slot, shard in self._held.items()
            if (shard.snapshot, slot.rank) != (snapshot, rank)
        }

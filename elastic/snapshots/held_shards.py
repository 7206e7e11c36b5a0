"""Which shares of which snapshots a node holds, and which of them may still change.

Pure. A *share* is what one rank has of a snapshot. It lies in one of the rank's slots, on the
rank's own node and in the slot of the same name on the buddy node.

The planner chooses a snapshot from what the nodes report, and it must not miss a committed one. So
a node *fences* earlier generations in the moment in which it reports: their ranks may be alive
somewhere, but can no longer add, overwrite or drop a share here. A step is committed only after
both nodes have accepted each of its shares, so it is in the reports of both.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Generic, NamedTuple, TypeVar

from everstep.elastic.protocol.snapshots import HeldSnapshot, SnapshotId

Content = TypeVar("Content")


class SlotId(NamedTuple):
    """One of the `commits.SLOTS` buffers that a rank has in a generation."""

    generation: int
    rank: int
    number: int


class Refused(ConnectionError):
    """A writer asked for a change that it may not make."""


@dataclass(frozen=True, slots=True)
class _Share(Generic[Content]):
    snapshot: SnapshotId
    world_size: int
    content: Content


class HeldShards(Generic[Content]):
    """The complete shares on one node, during one life of its agent.

    Writers call `clear`, `add` and `release`, which raise Refused for a generation that is fenced.
    The agent calls `fence` and `keep`.
    """

    def __init__(self) -> None:
        self.generation = 0
        """All generations before this one are fenced."""
        self._held: dict[SlotId, _Share[Content]] = {}
        self._committed = SnapshotId(0, -1)

    def __contains__(self, slot: SlotId) -> bool:
        return slot in self._held

    def clear(self, slot: SlotId) -> None:
        """Forget the share in a slot, which is about to be overwritten."""
        self.admit(slot.generation)
        share = self._held.get(slot)
        if share is None:
            return
        # A rank may reuse a slot before its `release` arrives, but only if a newer share is here.
        if share.snapshot == self._committed and not any(
            other.rank == slot.rank and each.snapshot > share.snapshot
            for other, each in self._held.items()
        ):
            raise Refused(
                f"slot {slot.number} of rank {slot.rank} holds the committed snapshot of step "
                f"{share.snapshot.step}, which must not be overwritten"
            )
        del self._held[slot]

    def add(self, slot: SlotId, step: int, world_size: int, content: Content) -> None:
        """Record that a cleared slot has the rank's complete share of `step`."""
        self.admit(slot.generation)
        if slot in self._held:
            raise Refused(
                f"slot {slot.number} of rank {slot.rank} still holds the snapshot of step "
                f"{self._held[slot].snapshot.step}"
            )
        snapshot = SnapshotId(slot.generation, step)
        if snapshot >= self._committed:
            self._held[slot] = _Share(snapshot, world_size, content)

    def release(self, committed: SnapshotId) -> None:
        """Drop the shares of all ranks that are older than a committed snapshot."""
        self.admit(committed.generation)
        self.generation = committed.generation
        self._committed = max(self._committed, committed)
        self._held = {slot: each for slot, each in self._held.items() if each.snapshot >= committed}

    def admit(self, generation: int) -> None:
        """Raise Refused if the writers of `generation` are fenced."""
        if generation < self.generation:
            raise Refused(
                f"generation {generation} is over, as generation {self.generation} was announced"
            )

    def fence(self, generation: int) -> tuple[HeldSnapshot, ...]:
        """Fence the generations before this one; returns what is held of them, oldest first."""
        self.generation = max(self.generation, generation)
        ranks: dict[tuple[SnapshotId, int], set[int]] = {}
        for slot, share in self._held.items():
            if slot.generation < generation:
                ranks.setdefault((share.snapshot, share.world_size), set()).add(slot.rank)
        return tuple(HeldSnapshot(*key, tuple(sorted(ranks[key]))) for key in sorted(ranks))

    def keep(self, generation: int, *kept: SnapshotId | None) -> None:
        """Follow the plan of `generation`: of earlier generations, only `kept` remain."""
        if generation < self.generation:
            # The plan is late. The next one may rely on anything that was reported since.
            return
        self.generation = generation
        self._held = {
            slot: share
            for slot, share in self._held.items()
            if slot.generation >= generation or share.snapshot in kept
        }

    def find(self, snapshot: SnapshotId, rank: int) -> Content | None:
        """The content of a share; None if it is not held."""
        for slot, share in self._held.items():
            if (share.snapshot, slot.rank) == (snapshot, rank):
                return share.content
        return None

    def drop(self, snapshot: SnapshotId, rank: int) -> None:
        """Forget a share that is damaged."""
        self._held = {
            slot: share
            for slot, share in self._held.items()
            if (share.snapshot, slot.rank) != (snapshot, rank)
        }

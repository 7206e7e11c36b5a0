"""Recognizes the copies of orders that would do harm if they were carried out again.

A write to the store that times out is repeated, and its first attempt may still land, even after
newer orders. Workers get orders only from their agent, so this pure filter protects them too. It
cannot drop every copy, because a controller repeats some orders on purpose.

The orders that are not named here are safe by themselves. `Quiesce`, plans, `WarmSpares`,
`RunPairTest`, `CheckLevelChanged` and `SnapshotRequested` carry their generation, `Leave` names the
agent's life, `StorageHolds` only delays deadlines, and the rest change nothing the second time.
"""

from __future__ import annotations

from collections import deque

from everstep.elastic.protocol.messages import (
    NewFault,
    SaveRequested,
    SnapshotWritten,
    WriteSnapshot,
)
from everstep.elastic.protocol.profiles import ProfileRequested
from everstep.elastic.protocol.updates import CheckUpdate, UpdateChecked

REMEMBERED = 256
"""The number of orders to remember. A copy is late by seconds, in which only a few are given."""
Repeatable = SaveRequested | CheckUpdate | WriteSnapshot | ProfileRequested | NewFault


class LateOrders:
    """The recent orders that one registration of an agent has received."""

    def __init__(self) -> None:
        self._seen: deque[Repeatable] = deque(maxlen=REMEMBERED)
        self._save_generation = 0
        # The orders that have no answer yet.
        self._checking: CheckUpdate | None = None
        self._writing: WriteSnapshot | None = None

    def has_seen(self, order: Repeatable) -> bool:
        """Return whether the same order has arrived before."""
        return order in self._seen

    def admit(self, order: Repeatable) -> bool:
        """Remember an order, and return whether to carry it out."""
        is_copy = self.has_seen(order)
        if not is_copy:
            self._seen.append(order)
        match order:
            case SaveRequested():
                # A worker keeps only one request, so an old one would cancel the final save.
                if is_copy or order.generation < self._save_generation:
                    return False
                self._save_generation = order.generation
            case CheckUpdate():
                # A worker abandons its check for the next one.
                if is_copy and self._checking not in (None, order):
                    return False
                self._checking = order
            case WriteSnapshot():
                # Its quick answer would be taken for that of the write under way.
                if is_copy and self._writing not in (None, order):
                    return False
                self._writing = order
            case ProfileRequested() | NewFault():
                return not is_copy
        return True

    def record_answer(self, answer: UpdateChecked | SnapshotWritten) -> None:
        """Record that an order is done, after which the controller may return to an earlier one."""
        if isinstance(answer, SnapshotWritten):
            self._writing = None
        elif self._checking is not None and self._checking.request.id == answer.id:
            self._checking = None

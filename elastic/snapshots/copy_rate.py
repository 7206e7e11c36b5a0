"""Measures how fast a node's snapshots reach its buddy, and what losing the node then costs."""

from __future__ import annotations

import math
import threading

from everstep.elastic.snapshots.channel import CopyRate
from everstep.elastic.snapshots.held_shards import SlotId


class FirstCopies:
    """The times at which a node sent the shards of its newest plan's first snapshot.

    All nodes send at once, so unlike a probe these times include the contention for uplinks.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._generation = -1
        self._host = ""
        self._copies: dict[int, tuple[float, float, int]] = {}

    def add(self, slot: SlotId, size: int, host: str, began: float, ended: float) -> None:
        """Record that `size` bytes were sent from this node's address `host`."""
        with self._lock:
            if slot.generation > self._generation:
                self._generation = slot.generation
                self._host = host
                self._copies = {}
            if slot.generation == self._generation:
                self._copies.setdefault(slot.rank, (began, ended, size))

    def rate(self) -> CopyRate:
        """Return the size of the shards, and the time during which any was under way."""
        with self._lock:
            copies = sorted(self._copies.values())
        seconds = 0.0
        counted_until = -math.inf
        for began, ended, _ in copies:
            seconds += max(0.0, ended - max(began, counted_until))
            counted_until = max(counted_until, ended)
        return CopyRate(self._host, sum(size for *_, size in copies), seconds)


def steps_lost(copy_seconds: float, step_seconds: float, every: int = 1) -> int:
    """Return the most finished steps that a job repeats after losing a node.

    If the network cannot keep up, a snapshot waits for the one before it, is sent, and then remains
    the buddy's newest until a third has arrived. `every` is the least number of steps between two
    snapshots, which is above 1 if the job has fewer buffers or limits their cost.
    """
    steps = copy_seconds / step_seconds
    queued = 1 if steps <= 1 else max(3, math.floor(3 * steps) - 1)
    spaced = max(every, math.ceil(steps) + 1) + math.floor(steps)
    return queued if every == 1 else max(queued, spaced)

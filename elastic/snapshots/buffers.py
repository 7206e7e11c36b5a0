"""A process's mappings of its snapshot buffers, which can outlast a plan.

Mapping and pinning gigabytes takes seconds. So a rank keeps the buffers of its last plan, and
offers them to its agent for each slot of the next. The agent takes only one that it no longer uses,
which protects the snapshot that is being restored. If the process ends, so do its idle buffers.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Collection
from dataclasses import dataclass

from everstep.elastic.snapshots.commits import SLOTS

NAME_PREFIX = "snapshot-"
"""The start of the name of each buffer's anonymous file."""
MAX_WASTE = 0.01
"""The unused share with which a buffer still fits, as the shards of two ranks differ a little."""


def fits(capacity: int, size: int) -> bool:
    """Return whether a buffer of `capacity` bytes is the right one for a shard of `size`."""
    return (1 - MAX_WASTE) * capacity <= max(size, 1) <= capacity


@dataclass(frozen=True, eq=False)
class _Buffer:
    descriptor: int
    memory: mmap.mmap


class Buffers:
    """The buffers that a process has mapped, for use by one thread at a time."""

    def __init__(self) -> None:
        self._slots: dict[int, _Buffer] = {}
        self._idle: list[_Buffer] = []
        self._most = SLOTS

    @property
    def count(self) -> int:
        """The number of mapped buffers."""
        return len(self._slots) + len(self._idle)

    def offer_for(self, slot: int, size: int) -> list[int]:
        """Free the buffers that cannot serve a slot, and return the descriptors of the others."""
        if (own := self._slots.pop(slot, None)) is not None:
            self._idle.insert(0, own)
        self._free([buffer for buffer in self._idle if not fits(len(buffer.memory), size)])
        return [buffer.descriptor for buffer in self._idle]

    def assign(self, slot: int, descriptor: int) -> mmap.mmap:
        """Return the memory of the file that the agent has chosen for a slot."""
        same = (it for it in self._idle if os.path.sameopenfile(it.descriptor, descriptor))
        if (buffer := next(same, None)) is not None:
            self._idle.remove(buffer)
        else:
            memory = self.map(descriptor)
            buffer = _Buffer(os.dup(descriptor), memory)
        self._slots[slot] = buffer
        self._free_surplus()
        return buffer.memory

    def keep_only(self, slots: Collection[int]) -> None:
        """Free all buffers except those of `slots`, and idle ones for those that have none yet."""
        self._idle += [self._slots.pop(slot) for slot in list(self._slots) if slot not in slots]
        self._most = len(slots)
        self._free_surplus()

    def plan_ends(self) -> None:
        """Make all buffers available to the next plan."""
        self._idle += self._slots.values()
        self._slots.clear()
        self._most = max(self._most, SLOTS)

    def release(self) -> None:
        """Free the buffers that no slot uses. The agent keeps those that hold a snapshot."""
        self._free([*self._idle])

    def numa_node(self) -> int | None:
        """Return the NUMA node on which the agent should allocate a new buffer, if it matters."""
        return None

    def map(self, descriptor: int) -> mmap.mmap:
        """Map a new buffer."""
        return mmap.mmap(descriptor, 0)

    def unmap(self, memory: mmap.mmap) -> None:
        """Prepare for the end of a mapping, which comes with its last reference."""

    def _free_surplus(self) -> None:
        self._most = max(self._most, len(self._slots))
        self._free(self._idle[self._most - len(self._slots) :])

    def _free(self, buffers: list[_Buffer]) -> None:
        for buffer in buffers:
            self._idle.remove(buffer)
            os.close(buffer.descriptor)
            self.unmap(buffer.memory)

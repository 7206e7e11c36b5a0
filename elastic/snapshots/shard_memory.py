"""The memory in which an agent holds a snapshot shard, and its allocation."""

from __future__ import annotations

import errno
import mmap
import os
import threading
import weakref
from dataclasses import dataclass

import msgspec

from everstep.elastic.linux.system_calls import memfd_create
from everstep.elastic.protocol.messages import (
    StepDone,
)
from everstep.elastic.snapshots import host_memory
from everstep.elastic.snapshots.buffers import NAME_PREFIX
from everstep.elastic.snapshots.checksums import (
    Checksums,
)
from everstep.elastic.snapshots.held_shards import SlotId

ALLOCATION_BYTES = 64 << 20
"""The size of one allocation. Free memory is checked before each one, because all ranks allocate at
the same time."""


class Memory:
    """The memory of a snapshot buffer. It is freed with its last reference, never during a copy."""

    def __init__(self, descriptor: int, size: int) -> None:
        self.descriptor = os.dup(descriptor)
        self.size = size
        weakref.finalize(self, os.close, self.descriptor)
        self.view = memoryview(mmap.mmap(descriptor, max(size, 1)))[:size]
        self.being_saved = threading.Lock()
        """Held while the buffer is written to disk, which its next snapshot has to wait for."""


def allocate(slot: SlotId, size: int, node: int) -> Memory:
    """Allocate a buffer. Raises OSError with ENOMEM before the host runs out of memory."""
    descriptor = memfd_create(NAME_PREFIX + "g{}-rank{}-slot{}".format(*slot))
    try:
        mapped = max(size, 1)
        for start in range(0, mapped, ALLOCATION_BYTES):
            if (lack := host_memory.shortage(mapped - start)) is not None:
                reason = (
                    f"Node {node} has too little memory for the snapshots of rank {slot.rank}. "
                    f"{lack}"
                )
                raise OSError(errno.ENOMEM, reason)
            os.posix_fallocate(descriptor, start, min(ALLOCATION_BYTES, mapped - start))
        return Memory(descriptor, size)
    finally:
        os.close(descriptor)


@dataclass(frozen=True, slots=True)
class Shard:
    """A rank's part of a snapshot."""

    memory: Memory
    index: bytes
    checksums: Checksums
    is_copy: bool = False
    """Whether the shard is the backup of a rank on another node."""


class _Index(msgspec.Struct):
    """The only field of a shard's index that the agent reads."""

    unreported: tuple[StepDone, ...]


def steps_in(shard: Shard) -> tuple[StepDone, ...]:
    """Return the steps that a shard's rank had yet to report."""
    try:
        return msgspec.msgpack.decode(shard.index, type=_Index).unreported
    except msgspec.DecodeError:
        # A reader will find the damage by its checksum.
        return ()

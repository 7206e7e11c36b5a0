"""How a rank writes its snapshots into its agent's memory, and reads an earlier generation's.

All calls block. They raise ConnectionError if an agent is gone or refuses, as it does once a new
generation is announced, and another OSError with ENOMEM if a node has too little memory.
"""

from __future__ import annotations

import mmap
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, TypeAlias, TypeVar

from everstep.elastic.protocol.snapshots import SnapshotId, SnapshotPlan
from everstep.elastic.snapshots import files
from everstep.elastic.snapshots.channel import (
    Channel,
    Describe,
    Described,
    Done,
    FinalizeSlot,
    OpenSlot,
    ReadBlocks,
    Release,
    Verify,
)
from everstep.elastic.snapshots.checksums import (
    BLOCK_BYTES,
    MOST_BUFFER_BYTES,
    MOST_INDEX_BYTES,
    Checksums,
    Damaged,
)
from everstep.elastic.snapshots.commits import SLOTS
from everstep.elastic.snapshots.held_shards import SlotId

SILENCE_SECONDS = 60
"""A reader turns to the other copy if a node is silent for so long."""
MOST_CONNECTIONS = 8
"""A reader keeps no more open, as each costs an agent a thread, and all ranks may read there."""

Ranges: TypeAlias = Sequence[tuple[int, memoryview]]
"""Offsets in a share's buffer, each with the contiguous memory that the bytes from there fill."""
Result = TypeVar("Result")


class SnapshotLost(OSError):
    """Every copy of a share is damaged or was dropped."""


class SnapshotWriter:
    """The snapshots of `rank`, which runs on `node`, in one generation.

    Different methods may be called at the same time from different threads. They do not wait for
    each other, unless they are about the same slot.
    """

    def __init__(
        self, plan: SnapshotPlan, node: int, token: str, generation: int, rank: int, world_size: int
    ) -> None:
        self._generation = generation
        self._rank = rank
        self._world_size = world_size
        self._buddy = plan.servers[plan.buddies[node]] if node in plan.buddies else ""
        self._opening = _AgentConnection(plan.servers[node], token)
        self._finalizing = _AgentConnection(plan.servers[node], token)
        self._releasing = _AgentConnection(plan.servers[node], token)
        self._mapped: dict[int, tuple[int, mmap.mmap]] = {}

    def memory(self, slot: int, size: int) -> mmap.mmap:
        """Make the agent forget what a slot holds, and return the slot's shared memory.

        It is the same object as long as the size stays the same. For size 0 it has one unused byte.
        """
        if not 0 <= size <= MOST_BUFFER_BYTES:
            raise ValueError(f"a share may have {MOST_BUFFER_BYTES:,} bytes, but has {size:,}")
        request = OpenSlot(self._slot(slot), size)
        with self._opening.use() as agent:
            # After a failure the agent may have other memory for the slot.
            known = self._mapped.pop(slot, None)
            agent.send(request)
            agent.answer(Done)
            descriptor = agent.receive_descriptor()
            try:
                if known is None or known[0] != size:
                    known = size, mmap.mmap(descriptor, max(size, 1))
            finally:
                os.close(descriptor)
            self._mapped[slot] = known
            return known[1]

    def finalize(self, slot: int, step: int, index: bytes) -> None:
        """Declare a slot filled with the state after `step`. Returns when the agent and its buddy,
        if it has one, both hold the buffer and the `index`."""
        if len(index) > MOST_INDEX_BYTES:
            raise ValueError(
                f"an index may have {MOST_INDEX_BYTES:,} bytes, but has {len(index):,}"
            )
        request = FinalizeSlot(self._slot(slot), step, self._world_size, len(index), self._buddy)
        with self._finalizing.use() as agent:
            agent.send(request)
            agent.send_bytes(index)
            agent.answer(Done)

    def release(self, committed: int) -> None:
        """Let the agent and its buddy drop what is older than the snapshot of step `committed`."""
        with self._releasing.use() as agent:
            agent.send(Release(SnapshotId(self._generation, committed), self._buddy))
            agent.answer(Done)

    def close(self) -> None:
        """Close the connections, once no call is under way. The agents keep the snapshots."""
        for connection in (self._opening, self._finalizing, self._releasing):
            connection.close()
        self._mapped.clear()

    def _slot(self, number: int) -> SlotId:
        if not 0 <= number < SLOTS:
            raise ValueError(f"a rank has the slots 0 to {SLOTS - 1}, and no slot {number}")
        return SlotId(self._generation, self._rank, number)


class _AgentConnection:
    """A connection to the agent of this node, which is made when it is needed."""

    def __init__(self, address: str, token: str) -> None:
        self._address = address
        self._token = token
        self._lock = threading.Lock()
        self._channel: Channel | None = None

    @contextmanager
    def use(self) -> Iterator[Channel]:
        with self._lock:
            if self._channel is None:
                self._channel = Channel.connect_locally(self._address, self._token)
            try:
                yield self._channel
            except BaseException:
                self.close()
                raise

    def close(self) -> None:
        if self._channel is not None:
            self._channel.close()
            self._channel = None


class SnapshotReader:
    """The snapshot that `plan` restores, for a rank on `node`. Calls from several threads take
    turns. `world_size` is the number of ranks that wrote it.

    All that is returned was verified. If one copy of a share is damaged or out of reach, the other
    is used. If none is left, that is SnapshotLost, or ConnectionError if a node that did not answer
    may still have one.
    """

    def __init__(self, plan: SnapshotPlan, node: int, token: str) -> None:
        if plan.restore is None:
            raise ValueError("the plan restores no snapshot")
        self._snapshot = plan.restore
        self._plan = plan
        self._node = node
        self._token = token
        self._lock = threading.Lock()
        self._channels: dict[int, Channel] = {}
        self._unreachable: set[int] = set()
        self._files = files.share_files(plan.folder) if plan.folder else []
        if plan.folder and not self._files:
            raise SnapshotLost(f"{plan.folder} does not have a file for every rank of the snapshot")
        self.world_size = len(self._files or plan.holders)

    def index(self, rank: int) -> bytes:
        """The index that `rank` sealed its share with."""
        return self._from_sound_copy(rank, lambda copy: copy.index())

    def read(self, rank: int, ranges: Ranges) -> None:
        """Fill the `ranges` from the buffer of `rank`. They may overlap, and come in any order.

        Whole blocks are fetched and verified, each once per call, so pass many ranges at once.
        """
        pieces = _by_block(ranges)
        if pieces:
            self._from_sound_copy(rank, lambda copy: _fill(copy, pieces))

    def close(self) -> None:
        """Close the connections."""
        with self._lock:
            while self._channels:
                self._channels.popitem()[1].close()

    def _from_sound_copy(self, rank: int, use: Callable[[_Copy], Result]) -> Result:
        if not 0 <= rank < self.world_size:
            raise ValueError(f"the snapshot has {self.world_size} ranks, and no rank {rank}")
        what = f"the snapshot of rank {rank} for step {self._snapshot.step}"
        if not self._files:
            with self._lock:
                return self._from_memory(rank, use, what)
        try:
            with self._files[rank].open("rb") as file:
                return use(_CopyOnDisk(file))
        except (Damaged, FileNotFoundError) as error:
            raise SnapshotLost(_advice(what, self._files[rank], error)) from error

    def _from_memory(self, rank: int, use: Callable[[_Copy], Result], what: str) -> Result:
        holders = self._plan.holders[rank]
        # Remote readers spread over the holders. A node that was silent once is tried last.
        turn = self._node % max(len(holders), 1)
        order = sorted(
            holders[turn:] + holders[:turn],
            key=lambda node: (node in self._unreachable, node != self._node),
        )
        problems: dict[int, OSError] = {}
        # A copy that was damaged only on its way here gets a second try.
        for node in order * 2:
            if node in problems and not isinstance(problems[node], Damaged):
                continue
            try:
                return self._from_node(node, rank, use)
            except (Damaged, FileNotFoundError) as error:
                problems[node] = error
            except ConnectionError as error:
                problems[node] = error
                self._unreachable.add(node)
        reasons = "; ".join(f"node {n}: {each.strerror or each}" for n, each in problems.items())
        if any(isinstance(each, ConnectionError) for each in problems.values()):
            raise ConnectionError(f"cannot read {what} ({reasons})")
        raise SnapshotLost(f"no sound copy is left of {what} ({reasons or 'no node holds it'})")

    def _from_node(self, node: int, rank: int, use: Callable[[_Copy], Result]) -> Result:
        try:
            with self._connected(node) as channel:
                return use(_CopyInMemory(channel, self._snapshot, rank))
        except Damaged:
            with self._connected(node) as channel:
                channel.send(Verify(self._snapshot, rank))
                channel.answer(Done)
            raise

    @contextmanager
    def _connected(self, node: int) -> Iterator[Channel]:
        channel = self._channels.pop(node, None) or Channel.connect(
            self._plan.servers[node], self._token, SILENCE_SECONDS
        )
        try:
            yield channel
        except BaseException:
            # Blocks that nobody waits for may still be arriving.
            channel.close()
            raise
        self._channels[node] = channel
        if len(self._channels) > MOST_CONNECTIONS:
            self._channels.pop(next(iter(self._channels))).close()


class _CopyInMemory:
    """A share that an agent holds."""

    def __init__(self, channel: Channel, snapshot: SnapshotId, rank: int) -> None:
        self._channel = channel
        self._share = snapshot, rank

    def index(self) -> bytes:
        self._channel.send(Describe(*self._share, with_index=True))
        checksums = self._channel.answer(Described).checksums
        index = self._channel.receive_bytes(checksums.index_size)
        checksums.verify_index(index)
        return index

    def checksums(self) -> Checksums:
        self._channel.send(Describe(*self._share, with_index=False))
        return self._channel.answer(Described).checksums

    def request(self, numbers: Sequence[int]) -> None:
        """Ask for all these blocks at once. They must then be read in this order."""
        runs: list[tuple[int, int]] = []
        for number in numbers:
            if runs and sum(runs[-1]) == number:
                runs[-1] = runs[-1][0], runs[-1][1] + 1
            else:
                runs.append((number, 1))
        self._channel.send(ReadBlocks(*self._share, runs))
        self._channel.answer(Done)

    def read_block(self, number: int, target: memoryview) -> None:
        self._channel.receive_into(target)


class _CopyOnDisk:
    """A share in a file."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._checksums = files.read_header(file)
        self._buffer_at = file.tell() + self._checksums.index_size

    def index(self) -> bytes:
        index = self._file.read(self._checksums.index_size)
        self._checksums.verify_index(index)
        return index

    def checksums(self) -> Checksums:
        return self._checksums

    def read_block(self, number: int, target: memoryview) -> None:
        os.preadv(self._file.fileno(), [target], self._buffer_at + number * BLOCK_BYTES)


_Copy: TypeAlias = _CopyInMemory | _CopyOnDisk
_Pieces: TypeAlias = dict[int, list[tuple[int, memoryview]]]
"""For each block by its number: offsets in the block, and the memory to fill from there."""


def _by_block(ranges: Ranges) -> _Pieces:
    pieces: _Pieces = {}
    for offset, target in ranges:
        if offset < 0:
            raise ValueError(f"a range begins at byte {offset:,}")
        if not target.nbytes:
            continue
        rest = target.cast("B")
        number, start = divmod(offset, BLOCK_BYTES)
        while rest:
            pieces.setdefault(number, []).append((start, rest[: BLOCK_BYTES - start]))
            number, start, rest = number + 1, 0, rest[BLOCK_BYTES - start :]
    return pieces


def _fill(copy: _Copy, pieces: _Pieces) -> None:
    checksums, numbers = copy.checksums(), sorted(pieces)
    end = numbers[-1] * BLOCK_BYTES + max(start + len(part) for start, part in pieces[numbers[-1]])
    if end > checksums.size:
        raise ValueError(f"a range ends at byte {end:,} of a share of {checksums.size:,} bytes")
    if isinstance(copy, _CopyInMemory):
        copy.request(numbers)
    scratch = memoryview(bytearray(checksums.block_size(numbers[0])))
    for number in numbers:
        size, first = checksums.block_size(number), pieces[number][0][1]
        # A block that is wanted whole is read straight to where it belongs.
        block = first if len(first) == size else scratch[:size]
        copy.read_block(number, block)
        checksums.verify_block(number, block)
        for start, target in pieces[number]:
            if target is not block:
                target[:] = block[start : start + len(target)]


def _advice(what: str, file: Path, error: OSError) -> str:
    return (
        f"{what} in {file} cannot be used: {error}. Remove {file.parent} to resume from the newest "
        "checkpoint instead."
    )

"""The clients with which a rank writes snapshots to its agent and reads earlier snapshots.

All calls block. They raise ConnectionError if an agent is gone or rejects the request, as it does
once the ranks are told to stop for a new plan. They raise OSError with ENOMEM if a node is out of
memory.
"""

from __future__ import annotations

import errno
import mmap
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from io import BufferedReader
from pathlib import Path
from typing import TypeAlias, TypeVar

from everstep.elastic.checkpoint.paths import is_in_bucket, path_of
from everstep.elastic.checkpoint.retries import IN_RANK_SECONDS, StorageUnreadable, retried
from everstep.elastic.protocol.snapshots import RankSetup, SnapshotId
from everstep.elastic.snapshots import files
from everstep.elastic.snapshots.buffers import Buffers
from everstep.elastic.snapshots.channel import (
    Channel,
    CopyRate,
    Describe,
    Done,
    DropOlder,
    FinalizeSlot,
    FindRoute,
    GetCopyRate,
    Keep,
    KeepSlots,
    OpenSlot,
    ReadBlocks,
    Release,
    Route,
    ShardInfo,
    Verify,
)
from everstep.elastic.snapshots.checksums import (
    BLOCK_BYTES,
    MAX_BUFFER_BYTES,
    MAX_INDEX_BYTES,
    Checksums,
    Damaged,
)
from everstep.elastic.snapshots.commits import ALL_SLOTS, LOCAL_SLOTS
from everstep.elastic.snapshots.held_shards import SlotId

SILENCE_SECONDS = 60
"""The time after which a reader gives up on a silent node and tries the snapshot's other copy."""
MAX_CONNECTIONS = 8
"""The maximum number of connections that a reader keeps open. Each connection costs an agent a
thread, and all ranks may read from the same agent."""
ABORTED = "the rank has left its plan"

Ranges: TypeAlias = Sequence[tuple[int, memoryview]]
"""Pairs of an offset in a shard's buffer and the contiguous memory to fill from that offset."""
Result = TypeVar("Result")


class SnapshotLost(OSError):
    """Every copy of a snapshot shard is corrupted or was dropped."""


class SnapshotWriter:
    """The writer of one rank's snapshots while one plan applies. The rank runs on `node`.

    Different threads may call different methods at the same time. The calls block each other only
    if they use the same snapshot buffer (slot). If the process has buffers that are `kept` between
    plans, the writer uses those.
    """

    def __init__(
        self,
        plan: RankSetup,
        node: int,
        token: str,
        generation: int,
        rank: int,
        world_size: int,
        kept: Buffers | None = None,
    ) -> None:
        self._generation = generation
        self._rank = rank
        self._world_size = world_size
        self._buddy = plan.servers[plan.buddies[node]] if node in plan.buddies else ""
        self._opening = _AgentConnection(plan.servers[node], token)
        self._finalizing = _AgentConnection(plan.servers[node], token)
        self._releasing = _AgentConnection(plan.servers[node], token)
        self._keeping = _AgentConnection(plan.servers[node], token)
        """Finalizes local copies, which must not wait for a backup that is under way."""
        self._connections = self._opening, self._finalizing, self._releasing, self._keeping
        self._buffers = kept or Buffers()
        self._keeps_buffers = kept is not None

    def memory(self, slot: int, size: int) -> mmap.mmap:
        """Make the agent clear a snapshot buffer (slot), and return the buffer's shared memory.

        The same object is returned as long as the size does not change. It may have a few more
        bytes than that.
        """
        if not 0 <= size <= MAX_BUFFER_BYTES:
            raise ValueError(
                f"This rank's snapshot has {size:,} bytes, but the limit is {MAX_BUFFER_BYTES:,}."
            )
        slot_id = self._slot(slot)
        with self._opening.use() as agent:
            offered = self._buffers.offer_for(slot, size)
            agent.send(OpenSlot(slot_id, size, len(offered), self._buffers.numa_node()))
            for descriptor in offered:
                agent.send_descriptor(descriptor)
            agent.answer(Done)
            descriptor = agent.receive_descriptor()
            try:
                return self._buffers.assign(slot, descriptor)
            finally:
                os.close(descriptor)

    def finalize(self, slot: int, step: int, index: bytes) -> None:
        """Declare that a snapshot buffer (slot) contains the training state after `step`.

        Returns once the agent and its backup (buddy) node, if any, both have the buffer and the
        `index`. One of the `LOCAL_SLOTS` gets no backup.
        """
        if len(index) > MAX_INDEX_BYTES:
            raise ValueError(
                f"The snapshot's index has {len(index):,} bytes, but the limit is "
                f"{MAX_INDEX_BYTES:,}."
            )
        is_local = slot in LOCAL_SLOTS
        buddy = "" if is_local else self._buddy
        request = FinalizeSlot(self._slot(slot), step, self._world_size, len(index), buddy)
        with (self._keeping if is_local else self._finalizing).use() as agent:
            agent.send(request)
            agent.send_index(index, SnapshotId(self._generation, step), self._rank)
            agent.answer(Done)

    def keep_only(self, loaded: SnapshotId) -> None:
        """Let this node's agent drop the plan's fallback for the `loaded` snapshot."""
        with self._releasing.use() as agent:
            agent.send(Keep(self._generation, loaded))
            agent.answer(Done)

    def release(self, committed: int, older: tuple[int, ...] | None = None) -> None:
        """Let the agent and its buddy drop the snapshots before `committed`, except `older`."""
        with self._releasing.use() as agent:
            agent.send(Release(SnapshotId(self._generation, committed), self._buddy, older))
            agent.answer(Done)

    def keep_slots(self, kept: tuple[int, ...]) -> None:
        """Free this rank's other buffers, here and on the buddy. None may be in use."""
        # This keeps out a thread that opens a buffer.
        with self._opening.use():
            self._buffers.keep_only(kept)
        with self._releasing.use() as agent:
            agent.send(KeepSlots(self._generation, self._rank, kept, self._buddy))
            agent.answer(Done)

    def abort(self) -> None:
        """Make all calls fail, also those in progress. The agent finishes what it was sent."""
        for connection in self._connections:
            connection.abort()

    def close(self) -> None:
        """Close the connections. No call may be in progress. The agents keep the snapshots."""
        for connection in self._connections:
            connection.close()
        self._buffers.plan_ends()
        if not self._keeps_buffers:
            self._buffers.release()

    def _slot(self, number: int) -> SlotId:
        if number not in ALL_SLOTS:
            raise ValueError(f"The snapshot slot must be 0 to {ALL_SLOTS[-1]}, but it is {number}.")
        return SlotId(self._generation, self._rank, number)


def drop_older(server: str, token: str, generation: int) -> None:
    """Have this node's agent free the snapshots that it only keeps for a rollback."""
    with closing(Channel.connect_locally(server, token)) as agent:
        agent.send(DropOlder(generation))
        agent.answer(Done)


def copy_rate_of(server: str, token: str) -> CopyRate:
    """Ask this node's agent how fast the plan's first snapshot reached the buddy."""
    with closing(Channel.connect_locally(server, token)) as agent:
        agent.limit_silence(1)  # Training waits for the answer.
        agent.send(GetCopyRate())
        return agent.answer(CopyRate)


class _AgentConnection:
    """A connection to this node's agent that is opened on demand."""

    def __init__(self, address: str, token: str) -> None:
        self._address = address
        self._token = token
        self._lock = threading.Lock()
        self._channel: Channel | None = None
        self._is_aborted = False

    @contextmanager
    def use(self) -> Iterator[Channel]:
        with self._lock:
            if self._channel is None:
                self._channel = Channel.connect_locally(self._address, self._token)
            try:
                if self._is_aborted:
                    raise ConnectionAbortedError(ABORTED)
                yield self._channel
            except BaseException:
                self.close()
                raise

    def abort(self) -> None:
        self._is_aborted = True
        if (channel := self._channel) is not None:
            channel.abort()

    def close(self) -> None:
        if self._channel is not None:
            self._channel.close()
            self._channel = None


class SnapshotReader:
    """The reader of the snapshot that `plan` restores, for a rank on `node`.

    `world_size` is the number of ranks that wrote the snapshot. Calls from several threads are
    serialized.

    All returned data is verified. If one copy of a shard is corrupted or unreachable, the reader
    uses the other copy. It raises SnapshotLost only if all copies are proven to be damaged or gone.
    A node that is slow or unreachable causes a ConnectionError instead, and storage that keeps
    failing causes StorageUnreadable.
    """

    def __init__(self, plan: RankSetup, node: int, token: str) -> None:
        if plan.restore is None:
            raise ValueError("The plan has no snapshot to restore.")
        self._snapshot = plan.restore
        self._plan = plan
        self._node = node
        self._token = token
        self._lock = threading.Lock()
        self._channels: dict[int, Channel] = {}
        self._unreachable: set[int] = set()
        self._busy: Channel | None = None
        self._is_aborted = False
        self._files = _from_disk(path_of(plan.folder), _list_shards) if plan.folder else []
        self.world_size = len(self._files or plan.holders)

    def index(self, rank: int) -> bytes:
        """Return the index that `rank` stored with its snapshot shard to describe the contents."""
        return self._from_intact_copy(rank, lambda copy: copy.index())

    def read(self, rank: int, ranges: Ranges) -> None:
        """Read byte ranges of the snapshot shard that `rank` wrote into the buffers in `ranges`.

        The ranges may overlap and be in any order. Pass many at once, because a call fetches and
        verifies each checksummed block that it touches in full, but only once.
        """
        pieces = _by_block(ranges)
        if pieces:
            self._from_intact_copy(rank, lambda copy: _fill(copy, pieces))

    def abort(self) -> None:
        """Make all reads fail, also one that waits for an agent. Any thread may call this."""
        self._is_aborted = True
        if (channel := self._busy) is not None:
            channel.abort()

    def close(self) -> None:
        """Close the connections."""
        with self._lock:
            while self._channels:
                self._channels.popitem()[1].close()

    def _from_intact_copy(self, rank: int, use: Callable[[_Copy], Result]) -> Result:
        if not 0 <= rank < self.world_size:
            raise ValueError(f"The snapshot has {self.world_size} ranks, so it has no rank {rank}.")
        if self._is_aborted:
            raise ConnectionAbortedError(ABORTED)
        what = f"the snapshot of rank {rank} for iteration {self._snapshot.step + 1}"
        if not self._files:
            with self._lock:
                return self._from_memory(rank, use, what)

        def read(path: Path) -> Result:
            # Each attempt opens the file again, as a stale NFS handle never recovers.
            with path.open("rb") as file:
                return use(_CopyOnDisk(file, is_object=is_in_bucket(path)))

        try:
            return _from_disk(self._files[rank], read)
        except Damaged as error:
            raise SnapshotLost(_advice(what, self._files[rank], error)) from error

    def _from_memory(self, rank: int, use: Callable[[_Copy], Result], what: str) -> Result:
        holders = self._plan.holders[rank]
        # Remote readers are spread over the copies. A node that was unreachable is tried last.
        turn = self._node % max(len(holders), 1)
        order = sorted(holders[turn:] + holders[:turn], key=lambda node: node != self._node)
        if self._plan.reads_other_copies:
            order.reverse()
        order.sort(key=lambda node: node in self._unreachable)
        problems: dict[int, OSError] = {}
        # A copy that was corrupted only in transit gets a second try.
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
        reasons = "; ".join(f"node {n}: {error.strerror or error}" for n, error in problems.items())
        # Only the node that held a copy can say that it is gone.
        if not all(isinstance(error, FileNotFoundError) for error in problems.values()):
            raise ConnectionError(f"Cannot read {what} ({reasons}).")
        raise SnapshotLost(f"No intact copy of {what} is left ({reasons or 'no node has it'}).")

    def _from_node(self, node: int, rank: int, use: Callable[[_Copy], Result]) -> Result:
        try:
            with self._connected(node) as channel:
                return use(_CopyInMemory(channel, self._snapshot, rank))
        except Damaged:
            with self._connected(node) as channel:
                channel.send(Verify(self._snapshot, rank))
                channel.answer(Done)
            raise

    def _begin_use(self, channel: Channel) -> None:
        self._busy = channel
        if self._is_aborted:
            raise ConnectionAbortedError(ABORTED)

    def _address_of(self, node: int) -> str:
        """Return the address of a node on the network that this rank's agent chooses."""
        server = self._plan.servers[node]
        own = self._plan.servers.get(self._node)
        if own and own != server:
            with suppress(OSError), closing(Channel.connect_locally(own, self._token)) as agent:
                self._begin_use(agent)
                agent.limit_silence(SILENCE_SECONDS)
                agent.send(FindRoute(server))
                return agent.answer(Route).address
        return server

    @contextmanager
    def _connected(self, node: int) -> Iterator[Channel]:
        channel = self._channels.pop(node, None) or Channel.connect(
            self._address_of(node), self._token, SILENCE_SECONDS, self._begin_use
        )
        try:
            self._begin_use(channel)
            yield channel
        except BaseException:
            # Blocks of the abandoned request may still arrive, so the connection cannot be reused.
            channel.close()
            raise
        self._channels[node] = channel
        if len(self._channels) > MAX_CONNECTIONS:
            self._channels.pop(next(iter(self._channels))).close()


class _CopyInMemory:
    """A snapshot shard in an agent's memory."""

    def __init__(self, channel: Channel, snapshot: SnapshotId, rank: int) -> None:
        self._channel = channel
        self._shard = snapshot, rank

    def index(self) -> bytes:
        self._channel.send(Describe(*self._shard, with_index=True))
        checksums = self._channel.answer(ShardInfo).checksums
        index = self._channel.receive_index(checksums.index_size, *self._shard)
        checksums.verify_index(index)
        return index

    def checksums(self) -> Checksums:
        self._channel.send(Describe(*self._shard, with_index=False))
        return self._channel.answer(ShardInfo).checksums

    def request(self, numbers: Sequence[int]) -> None:
        """Request several blocks of the shard at once. The caller must read them in that order."""
        runs: list[tuple[int, int]] = []
        for number in numbers:
            if runs and sum(runs[-1]) == number:
                runs[-1] = runs[-1][0], runs[-1][1] + 1
            else:
                runs.append((number, 1))
        self._channel.send(ReadBlocks(*self._shard, runs))
        self._channel.answer(Done)

    def read_block(self, number: int, target: memoryview) -> None:
        self._channel.receive_into(target)


class _CopyOnDisk:
    """A snapshot shard in a file."""

    def __init__(self, file: BufferedReader, *, is_object: bool) -> None:
        self._file = file
        self._is_object = is_object
        self._checksums = files.read_header(file)
        self._buffer_at = file.tell() + self._checksums.index_size

    def index(self) -> bytes:
        index = self._file.read(self._checksums.index_size)
        self._checksums.verify_index(index)
        return index

    def checksums(self) -> Checksums:
        return self._checksums

    def read_block(self, number: int, target: memoryview) -> None:
        offset = self._buffer_at + number * BLOCK_BYTES
        # A read that an I/O error interrupts returns fewer bytes, which would look like damage.
        while target:
            if self._is_object:
                self._file.seek(offset)
                count = self._file.readinto(target)
            else:
                count = os.preadv(self._file.fileno(), [target], offset)
            if not count:
                raise OSError(errno.EIO, f"the read ended early, at byte {offset:,}")
            target = target[count:]
            offset = offset + count


_Copy: TypeAlias = _CopyInMemory | _CopyOnDisk
_Pieces: TypeAlias = dict[int, list[tuple[int, memoryview]]]
"""The ranges to fill by block number, as pairs of an offset in the block and the target memory."""


def _by_block(ranges: Ranges) -> _Pieces:
    pieces: _Pieces = {}
    for offset, target in ranges:
        if offset < 0:
            raise ValueError(f"A range to read begins at the negative offset {offset:,}.")
        if not target.nbytes:
            continue
        rest = target.cast("B")
        number, start = divmod(offset, BLOCK_BYTES)
        while rest:
            pieces.setdefault(number, []).append((start, rest[: BLOCK_BYTES - start]))
            rest = rest[BLOCK_BYTES - start :]
            start = 0
            number += 1
    return pieces


def _fill(copy: _Copy, pieces: _Pieces) -> None:
    checksums = copy.checksums()
    numbers = sorted(pieces)
    end = numbers[-1] * BLOCK_BYTES + max(start + len(part) for start, part in pieces[numbers[-1]])
    if end > checksums.size:
        raise ValueError(
            f"A range to read ends at byte {end:,}, but the shard has {checksums.size:,} bytes."
        )
    if isinstance(copy, _CopyInMemory):
        copy.request(numbers)
    scratch = memoryview(bytearray(checksums.block_size(numbers[0])))
    for number in numbers:
        size = checksums.block_size(number)
        first = pieces[number][0][1]
        # A block that is needed in full is read directly into its target.
        block = first if len(first) == size else scratch[:size]
        copy.read_block(number, block)
        checksums.verify_block(number, block)
        for start, target in pieces[number]:
            if target is not block:
                target[:] = block[start : start + len(target)]


def _from_disk(path: Path, read: Callable[[Path], Result]) -> Result:
    """Return `read(path)`, and retry all errors but damage: even a missing path may reappear."""
    try:
        return retried(
            lambda: read(path),
            f"Reading {path}",
            IN_RANK_SECONDS,
            may_pass=lambda error: not isinstance(error, Damaged),
        )
    except (Damaged, SnapshotLost):
        raise
    except OSError as error:
        raise StorageUnreadable(f"Cannot read the snapshot in {path}: {error}") from error


def _list_shards(folder: Path) -> list[Path]:
    if not any(folder.iterdir()):
        raise FileNotFoundError(errno.ENOENT, "the directory is empty")
    if not (found := files.shard_files(str(folder))):
        raise SnapshotLost(f"The snapshot {folder} does not have a file for every rank.")
    return found


def _advice(what: str, file: Path, error: OSError) -> str:
    return (
        f"Cannot load {what} from {file}: {error}. Remove {file.parent} to resume from the latest "
        "checkpoint instead."
    )
